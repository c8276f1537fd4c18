"""Atomic appends to several streams with the official Python client."""

import json
from dataclasses import replace
from typing import Any

import pytest

import pyesdb
from tests.support.kurrent.server import event, official

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

kurrent = official()
errors = kurrent.exceptions
ANY, NO_STREAM, EXISTS = (kurrent.StreamState[name] for name in ("ANY", "NO_STREAM", "EXISTS"))
Check, Part = kurrent.StreamStateCheck, kurrent.NewEvents


def record(stream: str, data: bytes = b"{}", **more: Any) -> Any:
    return kurrent.NewRecord(stream, "Happened", data, **more)


def places(store: pyesdb.Store) -> list[tuple[str, int]]:
    return [(stored.stream, stored.version) for stored in store.read_all(hidden=True)]


def test_a_multi_stream_append_is_atomic(client: Any, native: pyesdb.Store) -> None:
    first = event(metadata=b'{"by": "ada"}')
    parts = [Part("a", [first, event()], NO_STREAM), Part("b", [event()], ANY)]
    assert client.multi_append_to_stream(parts) == 3
    assert json.loads(client.get_stream("a")[0].metadata) == {
        "by": "ada",
        "$schema.format": "Json",
        "$schema.name": first.type,
    }
    with pytest.raises(errors.WrongCurrentVersionError) as conflict:
        client.multi_append_to_stream([Part("c", [event()], ANY), Part("a", [event()], 0)])
    assert (conflict.value.stream_name, conflict.value.actual_version) == ("a", 1)
    with pytest.raises(errors.MultiAppendToSameStreamError):
        client.multi_append_to_stream([Part("c", [event()], ANY), Part("c", [event()], ANY)])
    native.tombstone_stream("b")
    with pytest.raises(errors.StreamTombstonedError) as tombstoned:
        client.multi_append_to_stream([Part("c", [event()], ANY), Part("b", [event()], ANY)])
    assert tombstoned.value.stream_name == "b"
    assert places(native) == [("a", 0), ("a", 1), ("b", 0)]


def test_records_keep_their_order_across_streams(client: Any, native: pyesdb.Store) -> None:
    result = client.append_records([record(name) for name in "abab"], Check("a", NO_STREAM))
    assert places(native) == [("a", 0), ("b", 0), ("a", 1), ("b", 1)]
    assert result.commit_position == 4


@pytest.mark.parametrize(
    "checks", [[], [Check("a", NO_STREAM)], [Check("a", NO_STREAM), Check("b", NO_STREAM)]]
)
def test_repeated_records_are_stored_once(client: Any, native: pyesdb.Store, checks: Any) -> None:
    records = [record(name, metadata=b'{"trace": "1"}') for name in "aba"]
    result = client.append_records(records, checks)
    client.append_records(record("a"))
    assert client.append_records(records, checks) == result
    again = [replace(one, metadata=b'{"trace": "2"}') for one in records]
    assert client.append_records(again, checks) == result
    assert client.append_records(again, [*checks, Check("c", NO_STREAM)]) == result
    assert len(places(native)) == 4


def test_all_violated_checks_are_reported(client: Any, native: pyesdb.Store) -> None:
    client.append_records([record(name) for name in ("here", "deleted", "tombstoned")])
    native.delete_stream("deleted")
    native.tombstone_stream("tombstoned")
    checks = [
        Check("here", 3),
        Check("other", NO_STREAM),
        Check("missing", EXISTS),
        Check("deleted", EXISTS),
        Check("tombstoned", 0),
    ]
    with pytest.raises(errors.ConsistencyChecksFailedError) as failed:
        client.append_records(record("new"), checks)
    assert [
        (failure.check_index, failure.stream_state_failure.actual_state)
        for failure in failed.value.failures
    ] == [(0, 0), (2, -1), (3, -5), (4, -6)]
    holding = [Check("here", 0), Check("deleted", NO_STREAM), Check("tombstoned", NO_STREAM)]
    client.append_records(record("new"), holding)
    assert places(native)[3:] == [("new", 0)]


def test_many_violations_fit_into_the_error(client: Any) -> None:
    with pytest.raises(errors.ConsistencyChecksFailedError) as failed:
        client.append_records(record("a"), [Check(f"{n}".ljust(500, "x"), 0) for n in range(500)])
    assert failed.value.failures[0].check_index == 0


def test_size_limits_and_reserved_names_are_enforced(client: Any, native: pyesdb.Store) -> None:
    large = record("a", bytes(1_050_000))
    with pytest.raises(errors.RecordMaxSizeExceededError) as refused:
        client.append_records(large)
    assert (refused.value.event_id, refused.value.max_size) == (large.id, 1 << 20)
    with pytest.raises(errors.RecordMaxSizeExceededError):
        client.multi_append_to_stream(Part("a", [event(data=bytes(2 << 20))], ANY))
    with pytest.raises(errors.TransactionMaxSizeExceededError):
        client.append_records([record("a", bytes(1_000_000)) for _ in range(6)])
    with pytest.raises(errors.AccessDeniedError):
        client.append_records([record("a"), record("$$a")])
    assert places(native) == []
