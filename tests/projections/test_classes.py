"""A projection that names event classes, without a worker."""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, select
from pyesdb.projections import AsyncProjection, Projection, ProjectionGap


@dataclass
class Issued:
    pass


def named(*names: str) -> EventTypes:
    types = EventTypes()
    for name in names:
        types.add(Issued, name=name)
    return types


def noting(projection: Any, *types: Any) -> list[str]:
    seen: list[str] = []
    projection.on(*types)(lambda _, event: seen.append(event.type))
    return seen


EVENTS = [NewEvent("Old"), NewEvent("Other"), NewEvent("New")]


@pytest.mark.parametrize(("selector", "types"), [(None, [Issued]), (select.event_type(Issued), [])])
def test_an_event_class_is_resolved_with_the_types_of_the_store(
    tmp_path: Path, selector: Any, types: Any
) -> None:
    projection, other = Projection("p", selector), AsyncProjection("async", selector)
    seen, seen_async = noting(projection, *types), noting(other, *types)

    async def catch_up() -> None:
        async with pyesdb.open_async(":memory:", types=named("New", "Old")) as db:
            await db.store().append("s", EVENTS)
            await other.catch_up(db.store(), tmp_path / "read.db")

    asyncio.run(catch_up())
    with pyesdb.open(":memory:") as db:
        db.store().append("s", EVENTS)
        with pytest.raises(pyesdb.InvalidSelector, match="types="):
            projection.catch_up(db.store(), tmp_path / "read.db")
        projection.catch_up(db.store(types=named("New", "Old")), tmp_path / "read.db")
    assert seen == seen_async == ["Old", "New"]


def test_a_type_name_that_an_earlier_release_has_skipped_raises_projection_gap(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = Projection("p"), Projection("p", auto_rebuild=False)
    noting(first, Issued), noting(second, Issued)
    with pyesdb.open(":memory:") as db:
        db.store().append("s", EVENTS)
        first.catch_up(db.store(types=named("Old")), tmp_path / "read.db")
        with pytest.raises(ProjectionGap):
            second.catch_up(db.store(types=named("New", "Old")), tmp_path / "read.db")
    assert "names of one class" not in caplog.text
