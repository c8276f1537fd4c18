"""Keeps a scavenge from removing events that the projections of workers have not passed.

The workers' reports provide the checkpoints (`watching.holds`). For a projection that is stopped,
failing or in another process, its record does (`projection_records`). The machine enforces the
lowest checkpoint, so the bound also covers events that become hidden while the scavenge runs.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from pyesdb.engine.node.node import Node
from pyesdb.engine.node.projection_records import read_records
from pyesdb.engine.store import leftovers
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import commands as c
from pyesdb.model.calls.administration import ListHolds
from pyesdb.model.ids import uuid7_bytes

WAIT_S = 5.0
"""How long a scavenge waits for projections. Workers report their checkpoints once a second."""
_POLL_S = 0.05


class Hold(NamedTuple):
    """The limit that the projections set for one scavenge."""

    bound: int | None
    """No event past this position may be removed. None: no projection holds the store."""
    projections: tuple[str, ...]
    """The projections that have not passed the events that were hidden at the start."""

    def enclose(self, step: c.Command) -> tuple[c.Command, ...]:
        """Return the commands that run a `Scavenge` step up to the bound, if they share one entry.

        The machine keeps all events past a subscription's cursor. This subscription exists only
        within the entry, so no reader sees it and no crash leaves it behind.
        """
        if self.bound is None:
            return ()
        return (
            c.with_digest(c.SaveSubscription, uuid7_bytes(), c.SCAVENGE_BOUND, (), self.bound, {}),
            step,
            c.with_digest(c.RemoveSubscription, uuid7_bytes(), c.SCAVENGE_BOUND),
        )


def wait_for_projections(
    node: Node, runtime: StoreRuntime, upto: int, wait_s: float, check_cancelled: Callable[[], None]
) -> Hold:
    """Wait until the running projections have passed the hidden events up to a position.

    A stopped projection causes no wait.
    """
    request = ListHolds(runtime.store_id, runtime.incarnation, frozenset(runtime.config.tags))
    deadline, last_hidden = time.monotonic() + wait_s, None
    by_node: dict[str, list[tuple[str, int]]] = {}  # a node that stops answering keeps its answer
    while True:
        if node.erasure is not None:
            by_node |= node.erasure.collect_holds(request)
        by_node[""] = (
            node.siblings.collect_holds(request) if node.siblings else list_holds(node, request)
        )
        holds = [hold for answer in by_node.values() for hold in answer]
        reported_names = {name for name, _ in holds}  # a report is newer than a record
        running_names = set(reported_names)
        recorded: dict[str, int] = {}
        for record in read_records(node)[0]:
            if record.selects(request):
                checkpoint = record.checkpoints.get(runtime.incarnation, 0)
                recorded[record.name] = max(checkpoint, recorded.get(record.name, 0))
                if record.is_running:
                    running_names.add(record.name)
        holds += [hold for hold in recorded.items() if hold[0] not in reported_names]
        if not holds:
            return Hold(None, ())
        if last_hidden is None:  # read once, because a busy store keeps hiding newer events
            last_hidden = min(upto, runtime.ask(leftovers.last_hidden_position))
        behind = {name for name, checkpoint in holds if checkpoint < last_hidden}
        if behind.isdisjoint(running_names) or time.monotonic() >= deadline:
            return Hold(min(checkpoint for _, checkpoint in holds), tuple(sorted(behind)))
        check_cancelled()
        time.sleep(_POLL_S)


def list_holds(node: Node, request: ListHolds) -> list[tuple[str, int]]:
    """Answer `ListHolds` for the workers of this node."""
    has_feeds = node.watch.recorder is not None
    return node.feeds.workers.list_holds(request) if has_feeds else []
