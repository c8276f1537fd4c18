"""`handle` with a version that the caller requires, as for If-Match."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest

from pyesdb import (
    Append,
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
def test_the_expected_version_is_decided_on(store: Any, stream: str, expected: Any) -> None:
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


def test_a_deleted_stream_has_no_version(store: Any) -> None:
    store.delete_stream("s")
    with pytest.raises(WrongExpectedVersion):
        store.handle(COUNT, "s", lambda _: NewEvent("E"), expected=1)


def test_a_repeated_call_gets_its_first_result(store: Any) -> None:
    options = {"expected": 1, "command_id": uuid4()}
    results = [store.handle(COUNT, "s", lambda _: NewEvent("E"), **options).result for _ in "12"]
    assert [(result.version, result.duplicate) for result in results] == [(2, False), (2, True)]


@pytest.mark.parametrize("target", ["s", "other", select.stream("other")])
@pytest.mark.parametrize("expected", [0, NO_STREAM])
def test_a_passed_version_is_tried_only_once(store: Any, target: Any, expected: Any) -> None:
    decided: list[int] = []

    def decide(count: int) -> Append:
        decided.append(count)
        assert len(decided) <= 2
        return Append("s", NewEvent("Late"), expected=expected)

    with pytest.raises(WrongExpectedVersion) as refused:
        store.handle(COUNT, target, decide)
    assert (refused.value.expected, refused.value.actual, len(decided)) == (expected, 1, 2)


def test_a_decision_that_corrects_its_version_or_is_ahead_is_retried(store: Any) -> None:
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
    [("s", "1"), ("s", -1), ("s", None), ("s", True), (select.stream("s"), 1)],
)
def test_bad_arguments(store: Any, target: Any, expected: Any) -> None:
    with pytest.raises(RequestError, match="expected"):
        store.handle(COUNT, target, lambda _: None, expected=expected)
