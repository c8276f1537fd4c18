"""A deletion during `handle` is a conflict, and a stream that begins again is complete."""

from typing import Any

import pytest

import pyesdb
from pyesdb import Append, NewEvent, StreamState
from tests.support.contract.deleting import COUNT

DECISIONS: dict[str, Any] = {
    "event": lambda: NewEvent("Decided"),
    "nothing": lambda: None,
    "other stream": lambda: Append("other", NewEvent("Decided")),
    "both streams": lambda: [Append("other", NewEvent("E")), Append("s", NewEvent("E"))],
}


@pytest.mark.parametrize("kind", DECISIONS)
def test_handle_decides_again_after_a_deletion(own_store: Any, rival: Any, kind: str) -> None:
    own_store.append("s", [NewEvent("E"), NewEvent("E")])
    states: list[int] = []

    def decide(count: int) -> object:
        if not states:
            rival.delete_stream("s")
        states.append(count)
        return DECISIONS[kind]()

    handled = own_store.handle(COUNT, "s", decide)
    assert (states, handled.retries) == ([2, 0], 1)
    assert handled.state == own_store.state(COUNT, "s").state


@pytest.mark.parametrize("options", [{"retries": 0}, {"expected": 0}], ids=str)
def test_without_a_retry_the_stream_stays_deleted(own_store: Any, rival: Any, options: Any) -> None:
    own_store.append("s", NewEvent("E"))

    def decide(_: int) -> NewEvent:
        rival.delete_stream("s")
        return NewEvent("Decided")

    with pytest.raises(pyesdb.WrongExpectedVersion) as caught:
        own_store.handle(COUNT, "s", decide, **options)
    assert (caught.value.expected, caught.value.actual) == (0, StreamState.NO_STREAM)
    assert own_store.version("s") is StreamState.NO_STREAM


def test_a_deleted_stream_is_revived_by_append_or_by_expecting_no_stream(own_store: Any) -> None:
    for stream in "s", "a", "b":
        own_store.append(stream, NewEvent("E"))
    own_store.delete_stream("a")
    own_store.delete_stream("b")
    assert own_store.append("a", NewEvent("E"), expected=0).version == 1
    attempts = [Append("b", NewEvent("E"), expected=0) for _ in range(3)]
    with pytest.raises(pyesdb.WrongExpectedVersion):
        own_store.handle(COUNT, "s", lambda _: attempts.pop())
    assert len(attempts) == 1
    no_stream = pyesdb.StreamState.NO_STREAM
    own_store.handle(COUNT, "s", lambda _: Append("b", NewEvent("E"), expected=no_stream))
    assert own_store.version("b") == 1


def begin_again(store: Any, *, is_erased: bool = False) -> None:
    """Delete two events, and append three."""
    store.append("s", [NewEvent("E"), NewEvent("E")])
    store.delete_stream("s")
    if is_erased:
        store.scavenge()
    store.append("s", [NewEvent("E"), NewEvent("E"), NewEvent("E")])


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("hiding", ["truncation", "deletion"])
def test_the_beginning_outlasts_a_later_hiding_that_is_undone(
    own_store: Any, hiding: str, *, is_erased: bool
) -> None:
    begin_again(own_store, is_erased=is_erased)
    if hiding == "deletion":
        own_store.delete_stream("s")
    else:
        own_store.truncate_stream("s", before_version=3)
        with pytest.raises(pyesdb.IncompleteState):
            own_store.state(COUNT, "s")
    own_store.recover_stream("s")
    own_store.scavenge()
    assert own_store.state(COUNT, "s").state == 3


def test_a_copy_of_an_earlier_state_keeps_the_beginning(db: Any, own_store: Any) -> None:
    begin_again(own_store)
    own_store.truncate_stream("s", before_version=3)
    own_store.recover_stream("s")
    for position, count in (4, 2), (1, 0):
        copy = db.copy_store(own_store.id, f"copy-{position}", as_of=position)
        assert copy.state(COUNT, "s").state == count
        assert copy.handle(COUNT, "s", lambda _: NewEvent("E")).state == count + 1
        assert copy.state(COUNT, "s").state == count + 1


@pytest.mark.parametrize("writes", [True, False])
@pytest.mark.parametrize("target", ["wallet", pyesdb.select.event_type("Paid")])
def test_a_deletion_of_another_expected_stream_is_a_conflict(
    own_store: Any, rival: Any, target: Any, writes: bool
) -> None:
    counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1)
    own_store.append("voucher", pyesdb.NewEvent("Issued"))

    def redeem(_: int) -> list[object]:
        voucher = rival.state(counter, "voucher")
        if not voucher.state:
            return []
        rival.delete_stream("voucher")
        events = [pyesdb.NewEvent("Redeemed")] * writes
        return [pyesdb.NewEvent("Paid"), pyesdb.Append("voucher", events, expected=voucher.version)]

    handled = own_store.handle(counter, target, redeem)
    assert (handled.state, handled.retries) == (0, 1)
    assert own_store.version("voucher") is pyesdb.StreamState.NO_STREAM
