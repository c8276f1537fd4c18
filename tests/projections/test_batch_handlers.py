"""`on_batch` passes lists in the store's order, and still names the event that fails."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed, Projection
from pyesdb.worker import Worker
from tests.support.docs.examples import BLOCK, ROOT
from tests.support.projections.fixtures import Server
from tests.support.projections.kits import Kit

ADD = "INSERT INTO totals VALUES (:stream, :store, 1, 1)"


def inserting(kit: Kit, calls: list[list[int]], check: Callable[[list[Any]], None]) -> Any:
    """The kit's projection, with a handler that inserts a row for each stream of type B."""
    projection = kit.projection(batch=4)
    insert = kit.handler(ADD, lambda event: {"store": event.store, "stream": event.stream})

    def plain(tx: Any, events: list[Any]) -> None:
        calls.append([event.position for event in events])
        for event in events:
            insert(tx, event)
        check(events)

    async def waiting(tx: Any, events: list[Any]) -> None:
        calls.append([event.position for event in events])
        for event in events:
            await insert(tx, event)
        check(events)

    projection.on_batch("B")(waiting if kit.waits else plain)
    return projection


def test_a_batch_handler_gets_the_events_of_one_transaction(kit: Kit) -> None:
    calls: list[list[int]] = []
    projection = inserting(kit, calls, lambda _: None)
    for stream in "abcdef":
        kit.append(stream, 1, type="B")
    kit.catch_up(projection)
    kit.call(projection.rebuild, kit.store, kit.target)
    assert calls == [[1, 2, 3, 4], [5, 6]] * 2
    assert kit.totals() == dict.fromkeys("abcdef", (1, 1))


@pytest.mark.slow
def test_the_copy_example_of_the_manual_works_with_several_batches_in_one_transaction(
    postgres: Server,
) -> None:
    import psycopg

    page = (ROOT / "docs/reference/workers.md").read_text("utf-8")
    [example] = [block for block in BLOCK.findall(page) if "COPY staged" in block]
    names: dict[str, Any] = {"Projection": Projection}
    exec(example, names)
    totals, url = names["totals"], postgres.url(postgres.schema())
    totals.batch = 2
    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.append("a", [NewEvent("FlightArrived", {"delay": 10**n}) for n in range(5)])
        for run in totals.catch_up, totals.rebuild:
            run(store, url)
            with psycopg.connect(url) as connection:
                assert connection.execute("TABLE delay_totals").fetchall() == [("a", 11111)]


def test_the_error_of_a_failed_batch_names_the_event_that_caused_it(kit: Kit) -> None:
    for stream in "abac":  # the database refuses the second row of a
        kit.append(stream, 1, type="B")
    with pytest.raises(HandlerFailed) as raised:
        kit.catch_up(inserting(kit, [], lambda _: None))
    assert (raised.value.position, kit.totals(), kit.checkpoint()) == (3, {}, [0])


def test_a_failed_batch_is_rolled_back_before_it_is_retried(kit: Kit) -> None:
    def only_one(events: list[Any]) -> None:
        [_] = events

    calls: list[list[int]] = []
    for stream in "ab":
        kit.append(stream, 1, type="B")
    kit.catch_up(inserting(kit, calls, only_one))
    assert (calls, kit.totals()) == ([[1, 2], [1], [2]], dict.fromkeys("ab", (1, 1)))


@dataclass
class Paid:
    cents: int


def test_all_handlers_of_a_worker_get_their_events_in_order(tmp_path: Path) -> None:
    types, projection, calls = pyesdb.EventTypes(), Projection("p", pyesdb.select.everything), []
    types.add(Paid, name="Paid")
    projection.on_batch(Paid, "B")(lambda _, events: calls.append([e.position for e in events]))
    projection.on("C")(lambda _, event: calls.append(event.position))
    with pyesdb.open(":memory:") as db:
        kinds = "Paid", "Unhandled", "B", "C", "C", "Paid"
        db.store().append("s", [NewEvent(kind, {"cents": 1}) for kind in kinds])
        worker = Worker(db, types=types)
        worker.projection(projection, into=tmp_path / "model.db")
        worker.run_until_idle()
    assert calls == [[1, 3], 4, 5, [6]]


def test_a_batch_handler_must_not_end_the_transaction(lite: Kit) -> None:
    projection = lite.projection()
    projection.on_batch("B")(lambda tx, _: tx.commit())
    lite.append("a", 1, 2, type="B")
    with pytest.raises(HandlerFailed):
        lite.catch_up(projection)
    assert lite.checkpoint() == [0]


def test_wrong_registrations_are_refused() -> None:
    projection: Any = Projection("p")
    projection.on("A")(print)

    async def waiting(_tx: Any, _events: Any) -> None: ...

    with pytest.raises(pyesdb.RequestError, match="already has a handler"):
        projection.on_batch("A")
    with pytest.raises(pyesdb.RequestError, match=r"`on_batch\(\)` with parentheses"):
        projection.on_batch(print)
    with pytest.raises(pyesdb.RequestError, match="needs AsyncProjection"):
        projection.on_batch("B")(waiting)
