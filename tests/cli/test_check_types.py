"""`pyesdb check-types` and `operations.check_types`."""

import sys
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.server.access.rights import Identity
from pyesdb.transfer import copy_events
from tests.support.cli.fixtures import Shell
from tests.support.server.tools import serving

SECRET = "ada@example.com"


@dataclass
class Line:
    sku: str


@dataclass
class Placed:
    customer: str = ""
    lines: list[Line] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)


@dataclass
class Joined:
    email: str


class Rated(pydantic.BaseModel):
    stars: int = pydantic.Field(validation_alias=pydantic.AliasChoices("stars", "rating"))


TYPES = pyesdb.EventTypes()
TYPES.add(Placed, ignore=["fax"])
TYPES.untyped("Noted")
TYPES.add(Joined, tags=lambda joined: [f"email:{joined.email}"] if joined.email else [])
TYPES.add(Rated)
TYPES.add(Line, version=2)
TYPES.add(Line, name="Item")
TYPES.upcast("Line", from_version=1)(dict)


@pytest.fixture(autouse=True)
def application(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(types=TYPES))


def fill(shell: Shell, store_id: str, *events: NewEvent) -> None:
    with pyesdb.open(shell.data, durability="os") as db:
        db.create_store(store_id).append("s", events)


def test_events_that_fit_their_classes_pass(shell: Shell) -> None:
    placed = NewEvent("Placed", {"lines": [{"sku": "a"}], "notes": {"any": 1}, "fax": ""})
    fill(shell, "t-1", placed, NewEvent("Rated", {"rating": 5}), NewEvent("Noted"))
    assert (
        "checked 3 events in 1 store: no problem"
        in shell("check-types", "shop:types", "--prefix", "t-").out
    )
    assert not shell("check-types", "shop:types", "--prefix", "x", "--json", code=1).documents[0][
        "ok"
    ]


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (NewEvent("Placed", {"client": SECRET}), ("Placed", 1, "ignored field", "client")),
        (
            NewEvent("Placed", {"lines": [{"sku": "a", "n": 2}]}),
            ("Placed", 1, "ignored field", "n"),
        ),
        (NewEvent("Rated", {"stars": SECRET}), ("Rated", 1, "undecodable", "ValidationError")),
        (
            NewEvent("Rated", {}, metadata={"schema_version": 2}),
            ("Rated", 2, "undecodable", "newer version"),
        ),
        (NewEvent("Lent", SECRET), ("Lent", 1, "no class", "")),
        (NewEvent("Item", {"sku": SECRET}), ("Item", 1, "undecodable", "SkippedUpcaster")),
        (NewEvent("Joined", {"email": SECRET}), ("Joined", 1, "missing tag", "")),
    ],
    ids=["renamed", "nested", "invalid", "newer", "unknown", "earlier name", "tag"],
)
def test_a_problem_is_reported_without_the_payload(
    shell: Shell, event: NewEvent, expected: tuple[object, ...]
) -> None:
    for store_id in "t-1", "t-2":
        fill(shell, store_id, NewEvent("Placed", {}), event)
    [result] = shell("check-types", "shop:types", "--json", code=1).documents
    assert [tuple(row.values()) for row in result["problems"]] == [(*expected, 2, 2, "t-1", 2)]
    text = shell("check-types", "shop:types", code=1)
    assert f"{expected[2]}: " in text.out
    assert SECRET not in text.out + text.err + str(result)


def test_all_events_finds_a_missing_tag_between_complete_events(shell: Shell) -> None:
    events = [NewEvent("Joined", {"email": "a"}, tags=["email:a"]) for _ in range(300)]
    events[40] = NewEvent("Joined", {"email": "b"}, tags=["imported"])
    fill(shell, "t-1", NewEvent("Joined", {"email": ""}), *events)
    [result] = shell("check-types", "shop:types", "--all-events", "--json", code=1).documents
    assert [(row["events"], row["position"]) for row in result["problems"]] == [(1, 42)]


def test_a_copy_with_a_transform_adds_missing_tags() -> None:
    def add_tag(event: pyesdb.RecordedEvent) -> NewEvent:
        return NewEvent(event.type, event.json(), tags=[f"email:{event.json()['email']}"])

    taken = pyesdb.Decider(initial=bool, evolve=lambda *_: True)
    with pyesdb.open(":memory:", types=TYPES) as db:
        db.store().plain().append("s", NewEvent("Joined", {"email": "a"}))
        with pytest.raises(pyesdb.IncompleteState, match="by type"):
            db.store().state(taken, pyesdb.select.tags("email:a"))
        copy_events(db.store(), db.create_store("repaired"), transform=add_tag)
        assert db.store("repaired").state(taken, pyesdb.select.tags("email:a")).state
        assert operations.check_types(db, TYPES, store_id="repaired").ok


def test_a_sample_reads_each_name_of_a_class(shell: Shell) -> None:
    fill(shell, "t-1", *[NewEvent(name, {"sku": "a"}) for name in ["Line", "Item"] * 150])
    with pyesdb.open(shell.data, durability="os") as db:
        result = operations.check_types(db, TYPES)
    assert (result.failed, result.events) == ({}, 46)


def test_a_sample_has_both_ends_of_each_type_and_needs_only_the_right_to_read(shell: Shell) -> None:
    fields = {0: "oldest", 20: "between", 299: "newest"}
    events = [NewEvent("Placed", {fields.get(number, "customer"): ""}) for number in range(300)]
    fill(shell, "t-1", *events[:100], NewEvent("Rare"), *events[100:])
    reader = Identity("check", ("t-*",), frozenset({"read"}))
    with (
        pyesdb.open(shell.data, durability="os") as served,
        serving(served, authenticate=lambda _: reader) as server,
        pyesdb.open(server.url()) as db,
    ):
        sample, whole = (operations.check_types(db, TYPES, all_events=on) for on in (False, True))
        assert list(operations.check_types(db, TYPES, store_id="t-2").failed) == ["t-2"]
    assert [row.detail for row in sample.problems] == ["newest", "oldest", ""]
    assert [row.detail for row in whole.problems] == ["between", "newest", "oldest", ""]
    assert (sample.events, whole.events) == (24, 301)
