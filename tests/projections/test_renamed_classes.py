"""A rebuild does not drop the rows of a renamed class, but handlers may come and go."""

from contextlib import nullcontext
from dataclasses import make_dataclass
from typing import Any

import pytest

from pyesdb import EventTypes, select
from pyesdb.projections import Projection, RebuildRefused
from tests.support.projections.kits import Kit
from tests.support.projections.owning import DATABASES, create, on

Old = make_dataclass("Old", [])
New = make_dataclass("New", [])


class Release:
    """Handles the first class. Each entry is a class, or a class and a name."""

    def __init__(self, kit: Kit, version: int, *entries: Any, by_selector: bool = False) -> None:
        self.kit = kit
        types = EventTypes()
        pairs = [entry if isinstance(entry, tuple) else (entry, None) for entry in entries]
        for cls, name in pairs:
            types.add(cls, name=name)
        self.cls = pairs[0][0]
        self.store = kit.db.store("s", types=types)
        selector = select.event_type(self.cls) if by_selector else None
        self.projection = Projection("people", selector, version=version)
        self.projection.owns("people", store="shop")
        handler = kit.handler("INSERT INTO people VALUES ('s', :type)", lambda e: {"type": e.type})
        self.projection.on(*[] if by_selector else [self.cls])(handler)

    def project(self, count: int = 1) -> list[str]:
        for _ in range(count):
            self.store.append("people", self.cls())
        self.projection.catch_up(self.store, self.kit.target)
        return list_types(self.kit)


def list_types(kit: Kit) -> list[str]:
    return [name for (name,) in kit.rows("SELECT type FROM people ORDER BY 1")]


@pytest.fixture(autouse=True)
def table(kit: Kit) -> None:
    create(kit, "CREATE TABLE people (shop TEXT, type TEXT)")


@DATABASES
@pytest.mark.parametrize("by_selector", [False, True])
def test_the_rebuild_waits_for_the_earlier_name(kit: Kit, by_selector: bool) -> None:
    Release(kit, 1, Old, by_selector=by_selector).project()
    with pytest.raises(RebuildRefused, match="is now New, register that with name='Old'"):
        Release(kit, 2, New, by_selector=by_selector).project()
    assert list_types(kit) == ["Old"]
    assert Release(kit, 2, New, (New, "Old"), by_selector=by_selector).project(0) == ["New", "Old"]


@DATABASES
def test_a_later_rebuild_is_refused_until_the_loss_is_accepted(kit: Kit) -> None:
    Release(kit, 1, Old).project()
    release = Release(kit, 1, New)
    release.project(0)
    assert release.project() == ["New", "Old"]
    with pytest.raises(RebuildRefused, match="stored events 'Old'"):
        release.projection.rebuild(release.store, kit.target)
    release.projection.rebuild(release.store, kit.target, accept_loss=True)
    assert Release(kit, 2, New).project(0) == ["New"]


@DATABASES
@pytest.mark.parametrize(
    ("stored", "entries"),
    [(0, [New]), (1, [New, Old]), (1, [(New, "people.joined")])],
    ids=["never stored", "still registered", "explicit name"],
)
def test_a_handler_may_replace_another(kit: Kit, stored: int, entries: list[Any]) -> None:
    Release(kit, 1, Old).project(stored)
    assert len(Release(kit, 2, *entries).project()) == 1


@on("sqlite")
@pytest.mark.parametrize(
    ("fields", "is_refused"),
    [(["id", "paper", "bow"], True), (["id"], True), (["id", "reason"], False)],
)
def test_a_class_with_other_fields_is_no_rename(
    kit: Kit, fields: list[str], is_refused: bool
) -> None:
    old = Release(kit, 1, make_dataclass("Old", [("id", int), ("paper", int)]))
    old.store.append("people", old.cls(1, 2))
    old.project(0)
    new = Release(kit, 2, make_dataclass("New", [(name, int) for name in fields]))
    with pytest.raises(RebuildRefused) if is_refused else nullcontext():
        assert new.project(0) == []
