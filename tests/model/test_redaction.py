"""Replacing values in JSON text, and the mark of a redacted event."""

from uuid import uuid4

import pytest

from pyesdb import LimitExceeded
from pyesdb.model import kurrent_events
from pyesdb.model.events import raw_metadata
from pyesdb.model.redaction import is_original, redact, redacted_paths

DEEP = b"[" * 5000 + b"]" * 5000


@pytest.mark.parametrize(
    ("path", "template"),
    [
        ("a", b' {\n"b" : 1e400, "a"\t: @ } '),
        ("a", b'{"a":@,"\\u0061":@,"aa":1}'),
        ("a.b", b'{"a.b":@,"a":{"b":@,"c":{"b":1}}}'),
        ("a", b'{"b":"\\"a\\":1\\\\","c":["}",{}],"a":@}'),
        ("*.n", b'[{"n":@},7,[],{"m":1,"n":@}]'),
        ("a.1", b'{"a":[1,@,3]}'),
        ("ä.*", '{"ä":{"x":@,"y":@}}'.encode()),
        pytest.param("a", b'{"b":%b,"a":@}' % DEEP, id="deep"),
    ],
)
def test_a_redaction_leaves_all_other_bytes_unchanged(path: str, template: bytes) -> None:
    for old in b'"x,]"', b"-1.5E+3", b'{"k":[null]}':
        data = template.replace(b"@", old)
        result = redact(data, b"", {f"data.{path}": b"true"})
        assert result is not None
        assert result.data == template.replace(b"@", b"true")
        assert is_original(result.data, result.metadata, data, b"")
        assert not is_original(result.data, result.metadata, data, b'{"other":1}')


@pytest.mark.parametrize("data", [b"", b'"a"', b'{"a":1', b'{"a":[1', b'{"\xff":1}', b'{"a":0}'])
def test_data_without_the_path_is_unchanged(data: bytes) -> None:
    assert redact(data, b"", {"data.a": b"0"}) is None


def test_the_redaction_marker_lists_the_outermost_paths_and_cannot_be_redacted() -> None:
    content = b'{"users":{"ada":1}}', b'{"by":"ada"} '
    for path in "data.users.ada", "metadata.*", "data.users":
        result = redact(*content, {path: b"0"})
        assert result is not None
        content = result[:2]
    assert content == (b'{"users":0}', b'{"by":0,"$redacted":["data.users","metadata.*"]}')
    assert redact(*content, {"metadata.*": b"0"}) is None
    assert redacted_paths(b'{"$redacted":true}') == ()


def test_the_redaction_marker_drops_a_key_that_a_wildcard_has_erased() -> None:
    result = redact(b'{"users":{"ada":0}}', b'{"$redacted":["data.users.ada"]}', {"data.*": b"0"})
    assert result is not None
    assert redacted_paths(result.metadata) == ("data.*",)


def test_a_wildcard_redaction_cannot_grow_an_event_past_its_size_limit() -> None:
    with pytest.raises(LimitExceeded):
        redact(b"[%b0]" % (b"0," * 100), b"", {"data.*": b'"%b"' % (b"x" * 20_000)})


def test_a_client_of_kurrentdb_still_reads_its_binary_metadata() -> None:
    event = kurrent_events.new_event(uuid4(), "E", b'{"a":1}', b"\xff", is_json=True)
    result = redact(event.data, raw_metadata(event), {"data.a": b"0"})
    assert result is not None
    assert kurrent_events.to_original_metadata(result.metadata) == b"\xff"
