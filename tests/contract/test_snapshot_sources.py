"""A decider starts from a snapshot only if the same events would produce its state today."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from pyesdb import Decider, EventTypes, IncompleteState, NewEvent
from tests.support.model import accounts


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
    """The types of these tests that get no class are admitted without one."""
    types = EventTypes()
    for cls in classes:
        types.add(cls, name=cls.__name__)
    types.untyped(*{"Deposited", "Withdrawn", "Noted"} - {cls.__name__ for cls in classes})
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
        amount: int
        rate: int = field(default_factory=lambda: factor)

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
        return balance + event.amount * getattr(event, "rate", 1)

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


def test_registering_an_unused_type_keeps_a_snapshot_valid(db: Any, kept: Any) -> None:
    @dataclass
    class Closed:
        reason: str

    gone(kept)
    store = db.store(kept.id, types=registered(Deposited, Withdrawn, Closed))
    assert decided(store, ACCOUNT, snapshot_every=1) == 271


def test_a_version_vouches_for_a_changed_event_class_once_events_are_hidden(
    db: Any, own_store: Any
) -> None:
    decider = Decider(initial=int, evolve=evolve, version=1)
    store = db.store(own_store.id, types=BOTH)
    store.handle(decider, "a", lambda _: [Deposited(3)] * 3, snapshot_every=1)
    store.truncate_stream("a", before_version=3)
    changed = db.store(own_store.id, types=in_cents(100))
    assert decided(changed, decider) == 9
    with pytest.raises(IncompleteState, match="go back to that declaration"):
        decided(changed, Decider(initial=int, evolve=evolve, version=2))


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


# --- snapshots that releases have stored, as they stored them

NAME = "tests.support.model.accounts.evolve"
STATE = {"kind": "Account", "state": {"balance": 7, "notes": ["Noted"]}}
TYPES = ["Deposited", "Noted"]
UNVERSIONED = {
    "named by bytecode": (f"{NAME}/9edb383e13f5c107", {}),
    "named by functions": (
        f"{NAME}/6c78511b4423608c",
        {"types": TYPES, "made_by": "58597e09a53ce83c"},
    ),
}
VERSIONED = f"{NAME}@1/1213c33e121f6359", {"types": TYPES, "made_by": "2539641b6e2bf25b"}


def account(**options: Any) -> Decider[accounts.Account]:
    return Decider(initial=accounts.Account, evolve=accounts.evolve, **options)


def deposit(amount: int) -> NewEvent:
    return NewEvent("Deposited", {"amount": amount})


def record(store: Any, snapshot: tuple[str, dict], state: dict = STATE, hides: bool = True) -> None:
    """The snapshot has a balance of 7 where the events give 5, and one more event adds 10."""
    source, metadata = snapshot
    store.append("a", [deposit(5), NewEvent("Noted"), deposit(10)])
    store.record_snapshot(source, "a", 1, state, metadata=metadata)
    if hides:
        store.truncate_stream("a", before_version=2)


@pytest.mark.parametrize("hides", [False, True])
def test_a_snapshot_with_a_version_stays_valid(own_store: Any, hides: bool) -> None:
    record(own_store, VERSIONED, hides=hides)
    assert decided(own_store, account(version=1), snapshot_every=9).balance == 17


@pytest.mark.parametrize("version", [None, 1])
@pytest.mark.parametrize("kind", UNVERSIONED)
def test_the_events_are_preferred_to_an_outdated_snapshot(own_store: Any, kind, version) -> None:
    record(own_store, UNVERSIONED[kind], hides=False)
    assert decided(own_store, account(version=version), snapshot_every=1).balance == 15


@pytest.mark.parametrize("complete", [None, True])
@pytest.mark.parametrize("kind", UNVERSIONED)
def test_version_1_adopts_the_only_record_of_hidden_events(
    db: Any, own_store: Any, kind, complete
) -> None:
    record(own_store, UNVERSIONED[kind])
    with pytest.raises(IncompleteState, match="pass version=1") as caught:
        own_store.handle(account(complete=complete), "a", lambda _: deposit(1), snapshot_every=1)
    assert (caught.value.stream, caught.value.first_version) == ("a", 2)
    with pytest.raises(IncompleteState, match="pass version=1"):
        own_store.state(account(complete=complete), "a")

    adopting = account(version=1, complete=complete)
    assert own_store.state(adopting, "a").state == accounts.Account(17, ["Noted"])
    own_store.handle(adopting, "a", lambda _: deposit(1), snapshot_every=1)
    own_store.delete_snapshot(UNVERSIONED[kind][0], "a")
    with_new_class = db.store(own_store.id, types=registered(Withdrawn))
    assert with_new_class.state(adopting, "a").state.balance == 18


def test_the_newest_snapshot_is_adopted(own_store: Any) -> None:
    record(own_store, UNVERSIONED["named by bytecode"])
    newer = {"kind": "Account", "state": {"balance": 99}}
    own_store.record_snapshot(f"{NAME}/0", "a", 2, newer)
    own_store.record_snapshot(f"{NAME}_of_others/1", "a", 2, STATE)
    assert own_store.state(account(version=1), "a").state.balance == 99


def test_a_later_version_adopts_nothing(own_store: Any) -> None:
    record(own_store, UNVERSIONED["named by functions"])
    with pytest.raises(IncompleteState):
        own_store.state(account(version=2), "a")


def test_a_snapshot_that_does_not_decode_is_not_adopted(own_store: Any) -> None:
    record(own_store, UNVERSIONED["named by bytecode"], {"kind": "Account", "state": [7]})
    with pytest.raises(IncompleteState, match="does not decode"):
        own_store.state(account(version=1), "a")
    assert own_store.state(account(version=1, complete=False), "a").state.balance == 10
