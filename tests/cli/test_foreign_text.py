"""JSON from editors and serializers, and for readers that end a line at U+2028."""

import json
from pathlib import Path

import click
import pytest

from pyesdb.cli.options.values import json_text
from tests.support.cli.fixtures import Shell


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_json_may_have_a_byte_order_mark(encoding: str) -> None:
    assert bytes(json_text('["ö", 1.10]'.encode(encoding), "DATA")) == '["ö", 1.10]'.encode()


@pytest.mark.parametrize(("text", "cause"), [('"\udcf6"', "Latin-1"), (r'"\ud83d"', "surrogate")])
def test_a_malformed_argument_is_explained(text: str, cause: str) -> None:
    with pytest.raises(click.UsageError, match=cause):
        json_text(text, "DATA")


def test_arguments_lines_and_files_accept_a_byte_order_mark_and_null(
    shell: Shell, tmp_path: Path
) -> None:
    data = {"text": "a\u2028b\x85c"}
    event = {"stream": "s", "type": "E", "data": data, "metadata": None, "tags": None}
    line = "\ufeff" + json.dumps(event, ensure_ascii=False)
    (tmp_path / "events").write_text(line, "utf-8")
    shell("append", "s", "-", stdin=line)
    shell("import", str(tmp_path / "events"))
    shell("append", "s", "E", "\ufeff" + json.dumps(data), "--metadata", "null")
    events = shell("read", "s", "--json").documents
    assert [(each["data"], each["metadata"]) for each in events] == [(data, {})] * 3
