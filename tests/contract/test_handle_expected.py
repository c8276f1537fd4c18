"""`handle` with a version that the caller requires, as for If-Match."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from pyesdb import (
    Append,
    CurrentState,
    Decider,
    NewEvent,
    RequestError,
    StreamState,
    WrongExpectedVersion,
    select,
)

COUNT = Decider(initial=int, evolve=lambda count, _: count + 1)
NO_STREAM, EXISTS = StreamState.NO_STREAM, StreamState.EXISTS


@pytest.fixture
def store(own_store: Any) -> Any:
    own_store.append("s", [NewEvent("E"), NewEvent("E")])
    return own_store


@pytest.mark.parametrize(("stream", "expected"), [("s", 1), ("s", EXISTS), ("new", NO_STREAM)])
def test_a_decision_runs_at_the_expected_version(store: Any, stream: str, expected: Any) -> None:
    assert store.handle(COUNT, stream, lambda _: NewEvent("E"), expected=expected).result.count == 1


@pytest.mark.parametrize(
    ("stream", "expected", "actual"),
    [
        ("s", 0, 1),
        ("s", 7, 1),
        ("s", NO_STREAM, 1),
        ("new", 0, NO_STREAM),
        ("new", EXISTS, NO_STREAM),
    ],
)
def test_another_version_is_refused_without_a_decision(
    store: Any, stream: str, expected: Any, actual: Any
) -> None:
    decided: list[int] = []
    with pytest.raises(WrongExpectedVersion) as refused:
        store.handle(COUNT, stream, decided.append, expected=expected)
    error = refused.value
    assert (error.stream, error.expected, error.actual, decided) == (stream, expected, actual, [])


def test_an_expected_version_is_refused_for_a_deleted_stream(store: Any) -> None:
    store.delete_stream("s")
    with pytest.raises(WrongExpectedVersion):
        store.handle(COUNT, "s", lambda _: NewEvent("E"), expected=1)


def test_a_repeated_call_gets_its_first_result(store: Any) -> None:
    options = {"expected": 1, "command_id": uuid4()}
    results = [store.handle(COUNT, "s", lambda _: NewEvent("E"), **options).result for _ in "12"]
    assert [(result.version, result.duplicate) for result in results] == [(2, False), (2, True)]


@pytest.mark.parametrize("target", ["s", "other", select.event_type("Other")])
@pytest.mark.parametrize("expected", [0, NO_STREAM])
def test_an_expected_version_that_the_stream_has_passed_is_not_retried(
    store: Any, target: Any, expected: Any
) -> None:
    decided: list[int] = []

    def decide(count: int) -> Append:
        decided.append(count)
        assert len(decided) <= 2
        return Append("s", NewEvent("Late"), expected=expected)

    with pytest.raises(WrongExpectedVersion) as refused:
        store.handle(COUNT, target, decide)
    assert (refused.value.expected, refused.value.actual, len(decided)) == (expected, 1, 2)


def test_a_decision_that_expects_another_version_is_retried(store: Any) -> None:
    versions = iter([0, 5, 5, 1])
    handled = store.handle(
        COUNT,
        "new",
        lambda _: Append("s", NewEvent("E"), expected=next(versions)),
        expected=NO_STREAM,
    )
    assert (handled.retries, store.version("s")) == (3, 2)


@pytest.mark.parametrize(
    ("target", "expected"),
    [("s", "1"), ("s", -1), ("s", ""), ("s", True), (select.stream("s"), 1)],
)
def test_a_bad_expected_version_is_refused(store: Any, target: Any, expected: Any) -> None:
    with pytest.raises(RequestError, match="expected"):
        store.handle(COUNT, target, lambda _: None, expected=expected)


def one(_: int) -> NewEvent:
    return NewEvent("E")


@pytest.mark.parametrize("header", [None, "*"])
def test_an_absent_header_and_a_star_accept_any_version(store: Any, header: str | None) -> None:
    assert store.handle(COUNT, "s", one, expected=header).version == 2


@pytest.mark.parametrize("stream", ["s", "new"])
def test_an_etag_is_accepted_until_the_next_append(store: Any, stream: str) -> None:
    etag = store.state(COUNT, stream).etag
    assert store.handle(COUNT, stream, lambda _: None, expected=f"W/{etag}").etag == etag
    assert store.handle(COUNT, stream, one, expected=etag).etag == store.state(COUNT, stream).etag
    for stream_, header in (stream, etag), ("missing", "*"):
        with pytest.raises(WrongExpectedVersion):
            store.handle(COUNT, stream_, one, expected=header)


def test_an_etag_from_before_a_restore_is_refused(db: Any, tmp_path: Path) -> None:
    store = db.create_store("shop")
    db.backup_store("shop", tmp_path / "backup")
    before = store.handle(COUNT, "s", one)
    db.remove_store("shop")
    store = db.restore_backup(tmp_path / "backup")
    assert store.handle(COUNT, "s", one).version == before.version
    with pytest.raises(WrongExpectedVersion, match="before a restore"):
        store.handle(COUNT, "s", one, expected=before.etag)


@pytest.mark.parametrize("target", ["s", "new", select.event_type("E")])
@pytest.mark.parametrize("streams", [[], ["s"], ["other"], ["s", "other"]])
def test_the_returned_version_and_etag_match_the_returned_state(
    store: Any, target: Any, streams: list[str]
) -> None:
    handled = store.handle(COUNT, target, lambda _: [Append(s, NewEvent("E")) for s in streams])
    now = store.state(COUNT, target)
    assert (handled.state, handled.version, handled.etag) == (now.state, now.version, now.etag)


def test_a_repeated_call_has_the_version_of_the_current_state(store: Any) -> None:
    options = {"expected": store.state(COUNT, "s").etag, "command_id": uuid4()}
    store.handle(COUNT, "s", one, **options)
    etag = store.handle(COUNT, "s", one).etag
    again = store.handle(COUNT, "s", one, **options)
    assert (again.result.version, again.state, again.version, again.etag) == (2, 4, 3, etag)


def test_states_are_compared_without_their_etag(store: Any) -> None:
    current, same = store.state(COUNT, "s"), CurrentState(2, 1)
    assert (current == same, current != same, hash(current)) == (True, False, hash(same))
    assert current != CurrentState(2, 0)
