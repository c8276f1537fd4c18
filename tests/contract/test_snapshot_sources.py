"""A decider starts from a snapshot only if the same events would produce its state today."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from pyesdb import Decider, EventTypes, NewEvent
from pyesdb.deciders.decider import get_codec


@dataclass
class Deposited:
    amount: int


@dataclass
class Withdrawn:
    amount: int


def evolve(balance: int, event: Any) -> int:
    match event:
        case Deposited(amount=amount):
            return balance + amount
        case Withdrawn(amount=amount):
            return balance - amount
    return balance


ACCOUNT = Decider(initial=int, evolve=evolve)


def registered(*classes: type) -> EventTypes:
    types = EventTypes()
    for cls in classes:
        types.add(cls, name=cls.__name__)
    return types


def in_cents(factor: int) -> EventTypes:
    """Version 1 had euros; upcasters that differ by what they enclose."""
    types = EventTypes()
    types.add(Deposited, name="Deposited", version=2)
    types.upcast("Deposited", from_version=1)(lambda data: {"amount": data["euros"] * factor})
    return types


def tenfold(balance: int, event: Any) -> int:
    return evolve(balance, event) if balance else evolve(0, event) * 10


BOTH = registered(Deposited, Withdrawn)
EUROS = NewEvent("Deposited", {"euros": 5})
STARTS = [Decider(initial=start, evolve=evolve) for start in (lambda: 0, lambda: 1000)]

CHANGES: dict[str, tuple[Any, Any, Any, Any]] = {
    "types forgotten": (None, BOTH, ACCOUNT, ACCOUNT),
    "a type registered later": (registered(Deposited), BOTH, ACCOUNT, ACCOUNT),
    "a type no longer registered": (BOTH, registered(Deposited), ACCOUNT, ACCOUNT),
    "another initial state": (BOTH, BOTH, *STARTS),
    "another evolve": (BOTH, BOTH, ACCOUNT, Decider(initial=int, evolve=tenfold)),
    "another version": (BOTH, BOTH, ACCOUNT, Decider(initial=int, evolve=evolve, version=2)),
}


def decided(store: Any, decider: Any, stream: str = "a", **more: Any) -> Any:
    """The state after a decision to do nothing."""
    return store.handle(decider, stream, lambda _: None, **more).state


@pytest.mark.parametrize("change", CHANGES)
def test_a_snapshot_made_by_different_code_is_not_used(
    db: Any, own_store: Any, change: str
) -> None:
    before, now, old, new = CHANGES[change]
    own_store.append(
        "a", [NewEvent("Deposited", {"amount": 300}), NewEvent("Withdrawn", {"amount": 30})]
    )
    then = db.store(own_store.id, types=before)
    then.handle(old, "a", lambda _: NewEvent("Noted"), snapshot_every=1)
    store = db.store(own_store.id, types=now)
    right = decided(store, new)
    assert decided(store, new, snapshot_every=1) == right, "made of the events"
    assert decided(store, new, snapshot_every=1) == right, "made of the snapshot that was kept"
    assert len({kept.source for kept in own_store.list_snapshots(stream="a")}) == 2
    assert decided(then, old, snapshot_every=1) == decided(then, old), "both may run side by side"


def test_a_snapshot_made_with_another_upcaster_is_not_used(db: Any, own_store: Any) -> None:
    own_store.append("a", EUROS)
    wrong, right = (db.store(own_store.id, types=in_cents(factor)) for factor in (1, 100))
    assert decided(wrong, ACCOUNT, snapshot_every=1) == 5
    assert decided(right, ACCOUNT, snapshot_every=1) == 500


def by_dataclass(factor: int) -> type:
    @dataclass
    class Deposited:
        amount: int

        def __post_init__(self) -> None:
            self.amount *= factor

    return Deposited


def by_default_factory(factor: int) -> type:
    @dataclass
    class Deposited:
        rate: int = field(default_factory=lambda: factor)

        @property
        def amount(self) -> int:
            return 5 * self.rate

    return Deposited


def by_attrs(factor: int) -> type:
    @attrs.define
    class Deposited:
        amount: int

        def __attrs_post_init__(self) -> None:
            self.amount *= factor

    return Deposited


def by_struct(factor: int) -> type:
    class Deposited(msgspec.Struct):
        amount: int

        def __post_init__(self) -> None:
            self.amount *= factor

    return Deposited


def by_pydantic(factor: int) -> type:
    class Deposited(pydantic.BaseModel):
        amount: int

        @pydantic.field_validator("amount")
        @classmethod
        def of_today(cls, amount: int) -> int:
            return amount * factor

    return Deposited


def by_annotation(factor: int) -> type:
    amount: Any = Annotated[int, pydantic.AfterValidator(lambda amount: amount * factor)]
    return pydantic.create_model("Deposited", __module__=__name__, amount=amount)


@pytest.mark.parametrize(
    "made", [by_dataclass, by_default_factory, by_attrs, by_struct, by_pydantic, by_annotation]
)
def test_a_snapshot_made_with_another_conversion_is_not_used(
    db: Any, own_store: Any, made: Callable[[int], type]
) -> None:
    """The classes have the same name and the same fields."""

    def add(balance: int, event: Any) -> int:
        return balance + event.amount

    account = Decider(initial=int, evolve=add)
    own_store.append("a", NewEvent("Deposited", {"amount": 5}))
    then, now = (db.store(own_store.id, types=registered(made(factor))) for factor in (1, 100))
    assert decided(then, account, snapshot_every=1) == 5
    assert decided(now, account, snapshot_every=1) == 500


def gone(store: Any) -> None:
    """Only the snapshot at version 2 has the content of versions 0 to 2."""
    store.append("a", NewEvent("Deposited", {"amount": 1}))
    store.truncate_stream("a", before_version=3)


@pytest.fixture
def kept(db: Any, own_store: Any) -> Any:
    """A store with types, and a stream whose snapshot at version 2 is 270."""
    store = db.store(own_store.id, types=BOTH)
    store.append("a", [Deposited(300), Withdrawn(30)])
    store.handle(ACCOUNT, "a", lambda _: NewEvent("Noted"), snapshot_every=1)
    return store


def test_registering_an_unused_type_keeps_a_snapshot_valid(
    db: Any, kept: Any, caplog: pytest.LogCaptureFixture
) -> None:
    @dataclass
    class Closed:
        reason: str

    gone(kept)
    store = db.store(kept.id, types=registered(Deposited, Withdrawn, Closed))
    assert decided(store, ACCOUNT, snapshot_every=1) == 271
    assert "gone" not in caplog.text


def test_loading_a_state_without_its_first_events_logs_a_warning(
    db: Any, kept: Any, caplog: pytest.LogCaptureFixture
) -> None:
    gone(kept)
    store = db.store(kept.id, types=registered(Deposited))
    with caplog.at_level(logging.WARNING, "pyesdb"):
        assert decided(store, ACCOUNT, snapshot_every=9) == 1
    assert "from version 3 on" in caplog.text
    assert "Decider(version=...)" in caplog.text


def test_an_explicit_version_keeps_snapshots_valid_when_code_changes(
    db: Any, own_store: Any
) -> None:
    def made(body: Callable[[int, Any], int], version: int) -> Decider[int]:
        def evolve(balance: int, event: Any) -> int:
            return balance + event.json()["amount"]

        if body is tenfold:

            def evolve(balance: int, event: Any) -> int:  # type: ignore[no-redef]
                return balance + event.json()["amount"] * 10

        return Decider(initial=int, evolve=evolve, version=version)

    own_store.append("a", NewEvent("Deposited", {"amount": 3}))
    assert decided(own_store, made(evolve, 1), snapshot_every=1) == 3
    assert decided(own_store, made(tenfold, 1), snapshot_every=1) == 3, "the user said: the same"
    assert decided(own_store, made(tenfold, 2), snapshot_every=1) == 30


# --- snapshots that version 0.1.0 kept, by another name


@pytest.fixture
def former(kept: Any) -> str:
    """The same snapshot as 0.1.0 kept it."""
    (made,) = kept.list_snapshots(stream="a")
    source = get_codec(ACCOUNT, None).legacy_sources[-1]
    kept.delete_snapshot(made.source, "a")
    kept.record_snapshot(source, "a", 2, {"kind": "int", "state": 7})
    return source


def test_an_old_format_snapshot_is_not_used_while_its_events_exist(kept: Any, former: str) -> None:
    assert decided(kept, ACCOUNT, snapshot_every=1) == 270
    assert len(kept.list_snapshots(stream="a")) == 2


def test_an_old_format_snapshot_is_used_when_its_events_are_gone(
    kept: Any, former: str, caplog: pytest.LogCaptureFixture
) -> None:
    gone(kept)
    with caplog.at_level(logging.WARNING, "pyesdb"):
        assert decided(kept, ACCOUNT, snapshot_every=4) == 8
        assert "pyesdb 0.1.0 at version 2" in caplog.text
        caplog.clear()
        assert decided(kept, ACCOUNT, snapshot_every=4) == 8
        assert decided(kept, ACCOUNT) == 1, "without snapshots: what is visible"
    assert caplog.text == "", "a new one was kept"


def test_an_old_format_snapshot_of_another_evolve_is_never_used(kept: Any, former: str) -> None:
    gone(kept)
    assert decided(kept, Decider(initial=int, evolve=tenfold), snapshot_every=4) == 10
