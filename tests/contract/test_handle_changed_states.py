"""A decision that changes its state corrupts neither a snapshot nor the returned state."""

from dataclasses import dataclass, field
from typing import Any

import pytest

from pyesdb import Decider, NewEvent, select
from pyesdb.model.state_images import take_image


@dataclass
class Account:
    amounts: list[int] = field(default_factory=list[int])

    def deposit(self) -> NewEvent:
        self.amounts.append(100)
        return deposited()


def deposited() -> NewEvent:
    return NewEvent("Deposited", {"amount": 100}, tags=["account"])


def evolve(account: Account, event: Any) -> Account:
    account.amounts.append(event.json()["amount"])
    return account


@pytest.fixture
def accounts() -> Decider[Account]:
    return Decider(initial=Account, evolve=evolve)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "has changed its state" in message]


def count_snapshot_events(store: Any) -> dict[int, int]:
    return {s.version: len(s.json()["state"]["amounts"]) for s in store.list_snapshots()}


@pytest.mark.parametrize(
    ("target", "interval"), [("a", 3), ("a", None), (select.tags("account"), None)]
)
def test_a_change_is_discarded_with_one_warning(
    own_store: Any,
    accounts: Decider[Account],
    caplog: pytest.LogCaptureFixture,
    target: Any,
    interval: int | None,
) -> None:
    for count in range(1, 8):
        handled = own_store.handle(accounts, target, Account.deposit, snapshot_every=interval)
        assert handled.state == Account([100] * count)
    assert own_store.state(accounts, target).state == Account([100] * 7)
    assert count_snapshot_events(own_store) == ({2: 3, 5: 6} if interval else {})
    [warning] = warnings(caplog)
    assert "Account.deposit" in warning


@pytest.mark.parametrize("count", [1, 1100], ids=["one page", "several pages"])
def test_a_change_that_is_not_noticed_reaches_no_snapshot(
    own_store: Any, accounts: Decider[Account], monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr("pyesdb.api.handling.take_image_if_due", lambda *_: None)
    for _ in range(2):
        own_store.append("a", [deposited() for _ in range(count)])
        own_store.handle(accounts, "a", Account.deposit, snapshot_every=count)
    assert count_snapshot_events(own_store) == {count: count + 1, 2 * count + 1: 2 * count + 2}


def test_a_decision_that_keeps_its_state_causes_no_warning(
    own_store: Any, accounts: Decider[Account], caplog: pytest.LogCaptureFixture
) -> None:
    """`evolve` changes the state in place, which is allowed."""
    for _ in range(4):
        own_store.handle(accounts, "a", lambda _: deposited(), snapshot_every=2)
    assert (count_snapshot_events(own_store), warnings(caplog)) == ({1: 2, 3: 4}, [])


def test_a_large_state_is_not_examined_for_each_command(
    own_store: Any, accounts: Decider[Account], monkeypatch: pytest.MonkeyPatch
) -> None:
    images: list[object] = []
    monkeypatch.setattr("pyesdb.deciders.state_changes._skips", {})
    monkeypatch.setattr(
        "pyesdb.deciders.state_changes.take_image",
        lambda state: images.append(state) or take_image(state),
    )
    own_store.append("a", [deposited() for _ in range(900)])
    for _ in range(5):
        own_store.handle(accounts, "a", lambda _: deposited(), snapshot_every=2)
    assert len(images) == 2, "before and after the first decision"
