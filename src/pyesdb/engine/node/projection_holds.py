"""Keeps a scavenge from removing events that the projections of workers still need.

The workers' reports provide the checkpoints (`watching.holds`). For a projection that is stopped,
failing or in another process, its record does (`projection_records`). The machine enforces the
checkpoints, so they also cover events that become hidden while the scavenge runs.
"""

import time
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

from pyesdb.engine.node.node import Node
from pyesdb.engine.node.projection_records import read_records
from pyesdb.engine.store import leftovers
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import commands as c
from pyesdb.model.calls.administration import ListHolds
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.selectors import Clause

WAIT_S = 5.0
"""How long a scavenge waits for projections. Workers report their checkpoints once a second."""
_POLL_S = 0.05


class Need(NamedTuple):
    """The events that one projection has yet to read in a store."""

    name: str
    checkpoint: int
    types: frozenset[str] | None
    """None: any type. A finer selection would not do, because losses are detected by type."""
    is_running: bool


class Hold(NamedTuple):
    """The limits that the projections set for one scavenge."""

    needs: tuple[Need, ...] = ()
    projections: tuple[str, ...] = ()
    """The projections that need events which were hidden at the start."""

    def enclose(self, step: c.Command) -> tuple[c.Command, ...]:
        """Return the commands that run a `Scavenge` step within the limits, if they share an entry.

        The machine keeps the selected events past a subscription's cursor. These subscriptions
        exist only within the entry, so no reader sees them and no crash leaves them behind.
        """
        cursors: dict[frozenset[str] | None, int] = {}
        for need in self.needs:
            cursors[need.types] = min(need.checkpoint, cursors.get(need.types, need.checkpoint))
        saves: list[c.Command] = []
        removals: list[c.Command] = []
        for index, (types, cursor) in enumerate(cursors.items()):
            name = c.SCAVENGE_BOUND
            clauses: tuple[Clause, ...] = ()
            if types is not None:
                name += str(index)
                clauses = (Clause(types=tuple(sorted(types))),)
            saves.append(
                c.with_digest(c.SaveSubscription, uuid7_bytes(), name, clauses, cursor, {})
            )
            removals.append(c.with_digest(c.RemoveSubscription, uuid7_bytes(), name))
        return (*saves, step, *removals) if cursors else ()


def wait_for_projections(
    node: Node, runtime: StoreRuntime, upto: int, wait_s: float, check_cancelled: Callable[[], None]
) -> Hold:
    """Wait until the running projections have read their hidden events up to a position.

    A stopped projection causes no wait.
    """

    @cache  # read once, because a busy store keeps hiding newer events
    def read_last_hidden() -> int:
        return min(upto, runtime.ask(leftovers.last_hidden_position))

    @cache
    def is_behind(need: Need) -> bool:
        if need.checkpoint >= read_last_hidden():
            return False
        if need.types is None:
            return True
        span = need.checkpoint, read_last_hidden()
        return runtime.ask(partial(leftovers.has_hidden_type, types=need.types, span=span))

    request = ListHolds(runtime.store_id, runtime.incarnation, frozenset(runtime.config.tags))
    deadline = time.monotonic() + wait_s
    by_node: dict[str, list[tuple[str, int]]] = {}  # a node that stops answering keeps its answer
    while True:
        if node.erasure is not None:
            by_node |= node.erasure.collect_holds(request)
        by_node[""] = (
            node.siblings.collect_holds(request) if node.siblings else list_holds(node, request)
        )
        needs = _list_needs(node, request, [hold for holds in by_node.values() for hold in holds])
        behind = [need for need in needs if is_behind(need)]
        if not any(need.is_running for need in behind) or time.monotonic() >= deadline:
            return Hold(needs, tuple(sorted({need.name for need in behind})))
        check_cancelled()
        time.sleep(_POLL_S)


def _list_needs(node: Node, store: ListHolds, reports: list[tuple[str, int]]) -> tuple[Need, ...]:
    """Combine the reported checkpoints with the records, which are older but have the types."""
    records = [record for record in read_records(node)[0] if record.selects(store)]
    needs: list[Need] = []
    for name in sorted({record.name for record in records} | dict(reports).keys()):
        own = [record for record in records if record.name == name]
        types = None
        if own and all(record.types is not None for record in own):
            types = frozenset(type_ for record in own for type_ in record.types or ())
        if reported := [checkpoint for other, checkpoint in reports if other == name]:
            needs.append(Need(name, min(reported), types, is_running=True))
        else:
            checkpoint = max(record.checkpoints.get(store.incarnation, 0) for record in own)
            needs.append(Need(name, checkpoint, types, any(record.is_running for record in own)))
    return tuple(needs)


def list_holds(node: Node, request: ListHolds) -> list[tuple[str, int]]:
    """Answer `ListHolds` for the workers of this node."""
    has_feeds = node.watch.recorder is not None
    return node.feeds.workers.list_holds(request) if has_feeds else []
