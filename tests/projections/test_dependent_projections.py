"""`run_until_idle` repeats a projection that needs the rows of another one."""

from collections.abc import Callable
from typing import Any

import pytest

from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.worker import AsyncWorker, Worker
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
