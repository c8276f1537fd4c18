"""`run_until_idle` repeats a projection that needs the rows of another one."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from pyesdb import DeadlineExceeded, select
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.worker import AsyncWorker, Worker
from pyesdb.worker.projections.turns import ProjectionTurns
from tests.support.projections.kits import Kit
from tests.support.waiting import until

pytestmark = pytest.mark.parametrize("kit", ["sqlite", "async-sqlite"], indirect=True)


def run(kit: Kit, concurrency: int, **handlers: Callable[[], object]) -> None:
    """Project one event, with a projection and a file for each handler."""
    kind = AsyncWorker if kit.is_async else Worker
    worker: Any = kind(kit.db, prefix="s", concurrency=concurrency)
    for name, handler in handlers.items():
        projection: Any = (AsyncProjection if kit.is_async else Projection)(name)
        projection.on("Counted")(lambda tx, event, handler=handler: handler())
        worker.projection(projection, into=kit.folder / f"{name}.db")
    kit.append("a", 1)
    kit.call(worker.run_until_idle)


@pytest.mark.parametrize("concurrency", [1, 8])
def test_a_chain_of_projections_completes_in_any_order(kit: Kit, concurrency: int) -> None:
    rows = dict[str, int]()
    run(
        kit,
        concurrency,
        grandchild=lambda: rows.update(grandchild=rows["child"] + 1),
        child=lambda: rows.update(child=rows["parent"] + 1),
        parent=lambda: rows.update(parent=1),
    )
    assert rows == {"parent": 1, "child": 2, "grandchild": 3}


def test_an_error_that_remains_is_raised(kit: Kit) -> None:
    calls = list[None]()
    with pytest.raises(HandlerFailed, match="ZeroDivisionError"):
        run(kit, 1, broken=lambda: calls.append(None) or 1 / 0, other=lambda: None)
    assert len(calls) <= 3  # it is not repeated until the timeout


def test_the_error_of_the_first_projection_hides_its_consequence(kit: Kit) -> None:
    calls = list[None]()

    def fail_after_the_child() -> None:
        until(lambda: calls)
        raise ValueError("the cause")

    with pytest.raises(HandlerFailed, match="the cause"):
        run(kit, 8, parent=fail_after_the_child, child=lambda: calls.append(None) or 1 / 0)


@pytest.mark.parametrize("is_broken", [True, False])
def test_a_consumer_that_waits_in_vain_does_not_hide_the_error(kit: Kit, is_broken: bool) -> None:
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="s")
    calls = list[None]()
    projection = kit.projection()
    projection.on("Odd")(lambda *_: calls.append(None) or 1 / (not is_broken))
    worker.projection(projection, into=kit.target)
    worker.projection(kit.projection("other"), into=kit.folder / "other.db")

    def wait(*_: object) -> None:
        until(lambda: calls)
        raise DeadlineExceeded("as from wait_for")

    async def wait_async(*_: object) -> None:
        await asyncio.to_thread(wait)

    worker.consumer("mails", select.everything)(wait_async if kit.is_async else wait)
    kit.append("a", 1, type="Odd")
    with pytest.raises(HandlerFailed if is_broken else DeadlineExceeded):
        kit.call(worker.run_until_idle)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_timeout_raises_the_error_unless_its_event_has_succeeded(
    kit: Kit, is_repeated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_turn, calls = ProjectionTurns.run, list[None]()

    async def time_out(turns: ProjectionTurns, jobs: list[Any]) -> object:
        if not calls or jobs[0].plan.name != "child":
            return await run_turn(turns, jobs)
        while is_repeated and not jobs[0].progress.checkpoint:
            await run_turn(turns, jobs)
        raise DeadlineExceeded("The run ends in this turn.")

    monkeypatch.setattr(ProjectionTurns, "run", time_out)
    with pytest.raises(DeadlineExceeded if is_repeated else HandlerFailed):
        run(
            kit,
            8,
            child=lambda: calls.append(None) or 1 / (len(calls) - 1),
            parent=lambda: until(lambda: calls),
        )
