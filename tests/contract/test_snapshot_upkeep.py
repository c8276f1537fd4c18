"""Which snapshots a decider adopts after a deploy, and which ones the store keeps."""

import re
from dataclasses import dataclass, field, make_dataclass
from functools import partial, singledispatch
from typing import Any

import pytest

from pyesdb import Decider, EventTypes, IncompleteState, NewEvent


def evolve(balance: int, event: Any) -> int:
    return balance + event.amount


@singledispatch
def decorated(balance: int, event: Any) -> int:
    return balance + event.amount


def enclosing(rate: int) -> Any:
    def evolve(balance: int, event: Any) -> int:
        return balance + event.amount * rate

    return evolve


@dataclass
class Rules:
    def evolve(self, balance: int, event: Any) -> int:
        return balance + event.amount


SHARED_NAMES = {
    "lambda": lambda balance, event: balance + event.amount,
    "closure": enclosing(1),
    "partial": partial(evolve),
    "method": Rules().evolve,
}


def release(db: Any, store: Any, *optional: str) -> Any:
    """Return a handle whose event class has these optional fields."""
    fields = [(name, str, field(default="")) for name in optional]
    types = EventTypes()
    types.add(make_dataclass("Deposited", [("amount", int), *fields], module=__name__))
    return db.store(store.id, types=types)


def deposit(store: Any, decider: Decider[Any], interval: int | None = 1) -> Any:
    event = NewEvent("Deposited", {"amount": 10})
    return store.handle(decider, "a", lambda _: event, snapshot_every=interval).state


def account(function: Any = evolve, **options: Any) -> Decider[Any]:
    return Decider(**{"initial": int, "evolve": function, "version": 2, **options})


def hide_all(store: Any) -> None:
    store.truncate_stream("a", before_version=store.version("a") + 1)


def list_versions(store: Any) -> list[int]:
    return sorted(snapshot.version for snapshot in store.list_snapshots(stream="a"))


# --- adoption


@pytest.mark.parametrize("function", [evolve, decorated])
@pytest.mark.parametrize(("before", "after"), [((), ("note",)), (("note",), ())])
def test_an_optional_field_does_not_lock_a_truncated_stream(
    db: Any, own_store: Any, function: Any, before: tuple[str, ...], after: tuple[str, ...]
) -> None:
    releases = release(db, own_store, *before), release(db, own_store, *after)
    for number in range(4):  # both run side by side
        assert deposit(releases[number % 2], account(function)) == 10 * (number + 1)
        hide_all(own_store)
    with pytest.raises(IncompleteState):
        own_store.state(account(function, version=3), "a")


@pytest.mark.parametrize("kind", SHARED_NAMES)
def test_a_decider_with_a_shared_name_needs_a_copy(db: Any, own_store: Any, kind: str) -> None:
    decider = account(SHARED_NAMES[kind])
    deposit(release(db, own_store), decider)
    hide_all(own_store)
    store = release(db, own_store, "note")
    with pytest.raises(IncompleteState) as caught:
        deposit(store, decider)
    copy_as_advised(own_store, caught.value)
    assert deposit(store, decider) == 20


def copy_as_advised(store: Any, error: IncompleteState) -> None:
    [source] = re.findall(r"copy the snapshot to the source '(.*?)'", str(error))
    [old] = store.list_snapshots(stream="a")
    store.record_snapshot(source, "a", old.version, old.json(), old.metadata)


def test_a_function_does_not_adopt_the_snapshot_of_its_partial(db: Any, own_store: Any) -> None:
    store = release(db, own_store)
    deposit(store, account(partial(evolve)))
    hide_all(own_store)
    with pytest.raises(IncompleteState):
        deposit(store, account())


def add(state: Any, event: Any) -> Any:
    state.balance += event.amount
    return state


def with_fields(*names: str) -> Decider[Any]:
    fields = [(name, int, field(default=0)) for name in names]
    return account(add, initial=make_dataclass("Account", fields, module=__name__))


def test_a_state_may_gain_a_field_but_not_lose_one(db: Any, own_store: Any) -> None:
    store = release(db, own_store)
    deposit(store, with_fields("balance", "limit"))
    hide_all(own_store)
    for names in ["balance"], ["balance", "maximum"]:
        with pytest.raises(IncompleteState, match=r"would drop 'limit'\. Record a converted"):
            deposit(store, with_fields(*names))
    assert deposit(store, with_fields("balance", "limit", "fees")).balance == 20


def add_up(state: Any, event: Any) -> Any:
    return type(state)(*[value + event.amount for value in vars(state).values()])


def with_class(name: str, field_name: str, **options: Any) -> Decider[Any]:
    initial = make_dataclass(name, [(field_name, int, field(default=0))], module=__name__)
    return Decider(**{"initial": initial, "evolve": add_up, "version": 1, **options})


@pytest.mark.parametrize("versions", [(None, None), (1, 1), (None, 1)], ids=str)
@pytest.mark.parametrize(
    ("name", "field_name", "problem"),
    [("Open", "sum", "would drop 'total'"), ("Active", "total", "does not decode")],
    ids=["field", "class"],
)
def test_after_a_rename_the_error_asks_for_a_converted_snapshot(
    db: Any, own_store: Any, name: str, field_name: str, problem: str, versions: Any
) -> None:
    store = release(db, own_store)
    deposit(store, with_class("Open", "total", version=versions[0]))
    hide_all(own_store)
    [old] = own_store.list_snapshots(stream="a")
    renamed = with_class(name, field_name, version=versions[1])
    with pytest.raises(IncompleteState, match=problem) as caught:
        store.state(renamed, "a")
    assert "still right" not in str(caught.value)
    [source] = re.findall(r"Record a converted one under '(.*?)'", str(caught.value))
    data = {"kind": name, "state": {field_name: old.json()["state"]["total"]}}
    own_store.record_snapshot(source, "a", old.version, data, old.metadata)
    assert vars(deposit(store, renamed)) == {field_name: 20}


@pytest.mark.parametrize("change", ["initial state", "evolve and field"])
def test_no_copy_is_advised_that_would_give_a_wrong_state(
    db: Any, own_store: Any, change: str
) -> None:
    store = release(db, own_store)
    first = with_class("Open", "total")
    deposit(store, first)
    hide_all(own_store)
    if change == "initial state":
        changed = with_class("Open", "total", initial=lambda: first.initial(1000))
    else:
        changed = with_class("Open", "balance", evolve=add)
    with pytest.raises(IncompleteState) as caught:
        store.state(changed, "a")
    assert "copy the snapshot" not in str(caught.value)
    assert deposit(store, first).total == 20


@dataclass
class Account:
    balance: int = 0


@pytest.mark.parametrize(
    ("function", "first", "second"),
    [(evolve, 0, 1000), (evolve, 0.5, 1.5), (add, Account(), Account(balance=1000))],
)
def test_a_decider_adopts_no_snapshot_of_another_initial_state(
    db: Any, own_store: Any, function: Any, first: Any, second: Any
) -> None:
    store = release(db, own_store)
    deposit(store, account(function, initial=lambda: first))
    hide_all(own_store)
    with pytest.raises(IncompleteState, match="initial state"):
        deposit(store, account(function, initial=lambda: second))
    assert deposit(release(db, own_store, "note"), account(function, initial=lambda: first))


def test_the_error_names_the_source_of_a_renamed_evolve(db: Any, own_store: Any) -> None:
    store = release(db, own_store)
    deposit(store, account())
    hide_all(own_store)
    [old] = own_store.list_snapshots(stream="a")
    with pytest.raises(IncompleteState, match=re.escape(old.source)) as caught:
        deposit(store, account(decorated))
    copy_as_advised(own_store, caught.value)
    assert deposit(store, account(decorated)) == 20


# --- max_age


@pytest.mark.parametrize("other", [{}, {"max_count": 100}, {"snapshots_keep": 5}], ids=str)
@pytest.mark.parametrize("level", ["store", "stream"])
def test_max_age_loses_no_state_of_a_quiet_stream(
    clock: Any, db: Any, level: str, other: dict[str, int]
) -> None:
    bank = db.create_store("bank", **other, **({"max_age": 60} if level == "store" else {}))
    if level == "stream":
        bank.set_stream_metadata("a", max_age=60, missing_ok=True)
    store = release(db, bank)
    for _ in range(4):
        deposit(store, account(), interval=10)
    assert list_versions(bank) == [2, 3]
    clock.move(hours=1)
    bank.scavenge()
    assert deposit(store, account(), interval=10) == 50


@pytest.mark.parametrize("late_versions", [(1, 2), (1, 3), (2, 3)])
def test_the_last_of_several_concurrent_commands_stores_its_snapshot(
    db: Any, own_store: Any, rival: Any, late_versions: tuple[int, int]
) -> None:
    store = release(db, own_store)
    own_store.set_stream_metadata("a", max_age=3600, missing_ok=True)
    deposit(store, account())
    hide_all(own_store)
    [base] = own_store.list_snapshots(stream="a")
    own_store.append("a", [NewEvent("Deposited", {"amount": 10}) for _ in range(3)])

    def decide(_: int) -> NewEvent:
        for version in late_versions:  # the snapshots of earlier commands displace the loaded one
            data = {"kind": "int", "state": 10 * (version + 1)}
            rival.record_snapshot(base.source, "a", version, data, base.metadata)
        rival.delete_snapshot(base.source, "a", base.version)
        return NewEvent("Deposited", {"amount": 10})

    store.handle(account(), "a", decide, snapshot_every=10)
    hide_all(own_store)
    assert store.state(account(), "a").state == 50


@pytest.mark.parametrize(("interval", "complete"), [(None, True), (10, False)])
def test_max_age_keeps_no_data_in_a_snapshot_that_nobody_needs(
    db: Any, interval: int | None, complete: bool
) -> None:
    store = release(db, db.create_store("bank", max_age=3600))
    deposit(store, account(complete=complete), interval)
    assert list_versions(store) == []


def test_max_age_does_not_trim_the_snapshots_of_record_snapshot(db: Any) -> None:
    store = db.create_store("bank", max_age=3600)
    for version in range(3):
        store.append("a", NewEvent("E"))
        store.record_snapshot("by-hand", "a", version, {})
    assert list_versions(store) == [0, 1, 2]


# --- sources of earlier deploys


def deploy_four_times(db: Any, store: Any, function: Any = evolve) -> None:
    for version in 9, 10, 1, 2:  # the order of the sources' names is another one
        deposit(release(db, store), account(function, version=version))


@pytest.mark.parametrize("was_deleted", [False, True])
def test_only_the_sources_of_the_last_two_deploys_stay(
    db: Any, own_store: Any, was_deleted: bool
) -> None:
    store = release(db, own_store)
    if was_deleted:
        deposit(store, account())
        own_store.delete_stream("a")
    deposit(store, account(version=None))
    deposit(store, account(decorated))
    own_store.record_snapshot(f"{__name__}.evolve_fees/1", "a", 1, {})
    deploy_four_times(db, own_store)
    names = {kept.source.partition("/")[0] for kept in own_store.list_snapshots(stream="a")}
    assert names == {
        f"{__name__}.{name}" for name in ("evolve@1", "evolve@2", "decorated@2", "evolve_fees")
    }


@pytest.mark.parametrize("kind", SHARED_NAMES)
def test_a_decider_with_a_shared_name_deletes_no_source(db: Any, own_store: Any, kind: str) -> None:
    deploy_four_times(db, own_store, SHARED_NAMES[kind])
    assert len({kept.source for kept in own_store.list_snapshots(stream="a")}) == 4


def weighted(balance: int, event: Any, rate: int = 1) -> int:
    return balance + event.amount * rate


@pytest.mark.parametrize("difference", ["partial", "state class"])
def test_deciders_with_one_function_keep_each_others_snapshots(
    db: Any, own_store: Any, difference: str
) -> None:
    if difference == "partial":
        functions = partial(weighted, rate=2), partial(weighted, rate=3), weighted
        deciders = [account(function) for function in functions]
    else:
        classes = [make_dataclass(name, [], bases=(Account,), module=__name__) for name in "ABC"]
        deciders = [account(add, initial=cls) for cls in classes]
    store = release(db, own_store)
    for decider in deciders:
        deposit(store, decider)
    expected = store.state(deciders[0], "a").state
    own_store.truncate_stream("a", before_version=1)
    assert store.state(deciders[0], "a").state == expected


@pytest.mark.parametrize("limit", [{"max_count": 99}, {"max_age": 3600}], ids=["count", "age"])
@pytest.mark.parametrize("level", ["store", "stream"])
def test_a_stream_with_a_limit_keeps_all_sources(
    db: Any, level: str, limit: dict[str, int]
) -> None:
    store = db.create_store("bank", **(limit if level == "store" else {}))
    if level == "stream":
        store.set_stream_metadata("a", missing_ok=True, **limit)
    deploy_four_times(db, store)
    assert list_versions(store) == [0, 1, 2, 3]


def test_a_truncation_during_the_decision_keeps_all_sources(
    db: Any, own_store: Any, rival: Any
) -> None:
    store = release(db, own_store)
    for version in 1, 2:
        deposit(store, account(version=version))

    def decide(_: int) -> NewEvent:
        rival.truncate_stream("a", before_version=1)
        return NewEvent("Deposited", {"amount": 10})

    store.handle(account(version=3), "a", decide, snapshot_every=1)
    assert list_versions(own_store) == [0, 1, 2]
