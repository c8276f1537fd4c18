"""Adding a traceparent keeps the bytes of the other metadata, however a client encoded it."""

import json

import pytest
from msgspec.structs import replace

from pyesdb import RequestError
from pyesdb.model.calls.validation import admit
from pyesdb.model.commands import append_events
from pyesdb.model.formats.traceparents import add_traceparent, get_traceparent

PARENT = f"00-{'ab' * 16}-{'cd' * 8}-01"


@pytest.mark.parametrize("metadata", [b"", b"{}", b" {\n} ", b'{"a":{}}', b'{ "a": 1.10 }\n'])
def test_a_traceparent_is_added_to_any_object(metadata: bytes) -> None:
    traced = add_traceparent(metadata, PARENT)
    assert json.loads(traced) == json.loads(metadata or b"{}") | {"traceparent": PARENT}
    assert traced.endswith(metadata.partition(b"{")[2])
    assert get_traceparent(traced) == PARENT


@pytest.mark.parametrize("value", [PARENT, None, 3, "other", PARENT.replace("cd", "00")])
def test_a_traceparent_set_by_the_writer_is_kept_and_used_if_it_is_valid(value: object) -> None:
    metadata = json.dumps({"cloudevent": {"traceparent": value}}).encode()
    assert add_traceparent(metadata, PARENT) == metadata
    assert get_traceparent(metadata) == (PARENT if value == PARENT else "")


def test_the_trace_of_a_command_is_checked() -> None:
    command = replace(append_events(bytes(16), [], many=True), trace=PARENT)
    admit(command)
    with pytest.raises(RequestError):
        admit(replace(command, trace='"'))
