"""Runs a worker's projection turns without a worker, so that a test chooses each batch."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections.many_stores import model_turn
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.many_stores.store_turn import StoreChange
from pyesdb.projections.transactions.origin import Origin
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.worker.declaration import ProjectionPlan
from pyesdb.worker.projections.runner import ProjectionRunner, TurnResult
from pyesdb.worker.reports.metrics import RunCounters
from tests.support.projections.fixtures import kit_of, marked
from tests.support.projections.kits import KINDS, Kit, needs_postgres

SHARED = [kind for kind in KINDS if not kind.endswith("connection")]
"""The kinds that a worker accepts as one read model for all stores."""
POSTGRES = [kind for kind in SHARED if needs_postgres(kind)]


class _Batches(RunCounters):
    count = 0

    def count_call(self, name: str, seconds: float) -> None:
        self.count += 1


class Turns:
    """One worker's turns of one projection. Each store counts in the stream with its id."""

    def __init__(self, kit: Kit, projection: Any, into: Callable[[str], Any] | None) -> None:
        self.kit = kit
        self.plan = ProjectionPlan(projection.name, projection, into or (lambda _: kit.target), 0)
        self.batches = _Batches([projection.name])
        self.turns = ProjectionRunner(is_async=kit.is_async, counters=self.batches)
        self._records: dict[str, StoreProgress] = {}
        self.opened: list[str] = []
        """The stores that turns have read."""

    def call(self, method: Callable[..., Any], *args: Any) -> Any:
        return self.kit.call(method, *args) if self.kit.is_async else finish(method(*args))

    def change(self, store_id: str, after: int | None = None) -> StoreChange:
        """The store at its head. With `after`, the change has all events after that position."""
        kit = self.kit
        store = kit.call(kit.db.store, store_id)
        history, head = self.call(Origin(store).history), kit.call(store.stats).position
        events = []
        if after is not None:
            events = kit.call(lambda: store.read_all(after=after, system=True).to_list())
        return StoreChange(
            store_id,
            history,
            head,
            head if after is None else after,
            events,
            lambda: self.opened.append(store_id) or store,
        )

    def append(self, store_id: str, *numbers: int, type: str = "Counted") -> StoreChange:
        """Append events, and return the change that brings them."""
        store = self.kit.call(self.kit.db.store, store_id)
        events = [NewEvent(type, {"n": n}) for n in numbers]
        head = self.kit.call(store.append, store_id, events).position
        return self.change(store_id, head - len(numbers))

    def run(
        self, *changes: StoreChange, turn_s: float = 600, may_rebuild: bool = True
    ) -> list[TurnResult]:
        """Run one turn. As in a worker, only a turn of one store may rebuild."""
        run = partial(self.turns.run, may_rebuild=may_rebuild and len(changes) == 1)
        return self.call(run, self.plan, self.with_records(changes), turn_s)

    def progress(self, store_id: str) -> StoreProgress:
        """The record that the store's job would own."""
        return self._records.setdefault(store_id, StoreProgress(self.plan.name, store_id))

    def with_records(self, changes: Iterable[StoreChange]) -> dict[StoreProgress, StoreChange]:
        """As in a worker that stays connected, an unchanged history is the same object."""
        records: dict[StoreProgress, StoreChange] = {}
        for change in changes:
            progress = self.progress(change.store_id)
            history = progress.history if progress.history == change.history else change.history
            records[progress] = replace(change, history=history)
        return records

    def reconnect(self, store_id: str) -> None:
        """Let the next turn get a history that was read again."""
        progress = self.progress(store_id)
        progress.begin_turn(replace(progress.history))

    def drop_store(self, store_id: str) -> None:
        """Run the last turn of a removed store."""
        self.call(self.turns.drop_store, self._records.pop(store_id))

    def finish(self, *changes: StoreChange) -> None:
        """Run a turn that must bring every store to its head."""
        results = self.run(*changes)
        assert [(r.error, r.wait_s) for r in results] == [(None, inf)] * len(changes), results

    def start(self, store_ids: Iterable[str]) -> None:
        """Create stores and their checkpoints."""
        for store_id in store_ids:
            self.kit.call(self.kit.db.create_store, store_id)
            self.finish(self.change(store_id))

    def close(self) -> None:
        self.call(self.turns.models.close)


class Workers:
    """Makes `Turns` on one kit, and closes them."""

    def __init__(self, kit: Kit, stack: ExitStack) -> None:
        self.kit, self._stack = kit, stack

    def new(self, projection: Any = None, into: Callable[[str], Any] | None = None) -> Turns:
        turns = Turns(self.kit, projection or self.kit.projection(), into)
        self._stack.callback(turns.close)
        return turns

    def calling(
        self, action: Callable[[Any, Any], object], *, owns: bool = True, **options: Any
    ) -> Any:
        """The kit's projection, whose handler calls `action(tx, event)` first."""
        usual = self.kit.projection(owns=owns, **options)
        projection = type(usual)(usual.name, **options)
        projection.setup(usual.setup_hook)
        projection.ownership = usual.ownership

        @projection.on("Counted")
        def count(tx: Any, event: Any) -> Any:
            action(tx, event)
            return usual.handler("Counted")(tx, event)

        return projection


def on(*kinds: str) -> Any:
    """Run a test with `workers` on these kinds of read models."""
    return pytest.mark.parametrize("workers", [marked(kind) for kind in kinds], indirect=True)


@pytest.fixture
def workers(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Workers]:
    with ExitStack() as stack:
        # On a busy machine, a paused handler must not look like one that waits for a lock.
        monkeypatch.setattr(model_turn, "BLOCKED_S", 600)
        kit = kit_of(getattr(request, "param", "sqlite"), tmp_path, request)
        stack.callback(kit.close)
        yield Workers(kit, stack)
