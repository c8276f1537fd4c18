"""When a cluster node reports a store to its workers, instead of waiting for its commit."""

from unittest.mock import Mock

import pytest

from pyesdb.engine.node.watching import log_entries
from pyesdb.engine.node.watching.log_entries import UNAPPLIED_S, LogEntries

SHOP, NOW = 7, 100.0


class Lab:
    """A node whose replica of the shop has applied entry 1."""

    def __init__(self) -> None:
        self.node, self.logs = Mock(), Mock()
        self.runtime = self.node.running.return_value
        self.runtime.health = Mock(is_halted=False, problem=None)
        self.runtime.received_entry = 1
        self.node.replica_keys.missing = set()
        self.node.catalog.id_of.return_value = "shop"
        self.entries = LogEntries(self.node, self.logs)
        self.entries.on_recorded(SHOP, 1)

    def is_reported(self, last_entry: int) -> bool:
        self.logs.last_entry.return_value = last_entry
        return self.entries.on_log_changed("shop", SHOP, NOW)


@pytest.mark.parametrize("has_runtime", [True, False])
@pytest.mark.parametrize("commits", [True, False])
def test_a_late_replica_is_reported_only_after_a_long_time(
    monkeypatch: pytest.MonkeyPatch, *, has_runtime: bool, commits: bool
) -> None:
    lab = Lab()
    if not has_runtime:
        lab.node.running.return_value = None
        monkeypatch.setattr(log_entries, "read_idle_state", lambda *_: Mock(received=1))
    assert not lab.is_reported(2)
    assert lab.entries.take_overdue(NOW + 20) == []
    if commits:
        lab.entries.on_recorded(SHOP, 2)
    assert lab.entries.take_overdue(NOW + UNAPPLIED_S) == ([] if commits else ["shop"])


@pytest.mark.parametrize("fate", ["halted", "copied", "missing"])
def test_a_commit_that_cannot_come_is_not_awaited(
    monkeypatch: pytest.MonkeyPatch, fate: str
) -> None:
    lab = Lab()
    assert not lab.is_reported(2)
    lab.runtime.health.is_halted = fate == "halted"
    lab.runtime.received_entry += fate == "copied"
    if fate == "missing":
        lab.node.running.return_value = None
        monkeypatch.setattr(log_entries, "read_idle_state", lambda *_: None)
    assert [lab.entries.take_overdue(NOW + later) for later in (1, 2)] == [["shop"], []]


def test_a_store_on_other_nodes_is_reported_at_once() -> None:
    lab = Lab()
    lab.node.running.return_value, lab.logs.keeps.return_value = None, False
    assert lab.is_reported(2)


@pytest.mark.parametrize("was_described", [True, False])
def test_a_second_close_is_taken_back_if_a_worker_waits_for_it(*, was_described: bool) -> None:
    lab = Lab()
    assert not lab.is_reported(3)
    lab.entries.on_recorded(SHOP, 2)  # the first `Close`
    if was_described:
        assert lab.entries.describe(SHOP) == 3
    assert [lab.is_reported(2), lab.is_reported(2)] == [was_described, False]
    assert lab.entries.take_overdue(NOW + UNAPPLIED_S) == []


def test_a_commit_does_not_hide_the_entries_of_a_copy() -> None:
    entries = Lab().entries
    assert [entries.on_recorded(SHOP, entry) for entry in (2, 5, 6)] == [False, True, False]
