"""Files and standard input as Windows, spreadsheets and pipelines give them."""

import json
from pathlib import Path

import pytest

import pyesdb
from pyesdb.client.address import get_tls_context
from pyesdb.model.limits import SQL_TEXT_BYTES_MAX
from tests.support.cli.fixtures import Shell
from tests.support.server.serve_command import make_certificate

EVENT = {"stream": "s", "type": "T", "data": {"name": "Zoë"}}
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"]


def text(*documents: object, end: str = "\r\n") -> str:
    return "".join(json.dumps(document, ensure_ascii=False) + end for document in documents)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_append_reads_windows_encodings(tmp_path: Path, encoding: str) -> None:
    shell = Shell(tmp_path / "data")
    shell("append", "a", "-", stdin=text(EVENT, EVENT).encode(encoding))
    shell("append", "a", "T", "-", stdin=text(EVENT["data"]).encode(encoding))
    with pyesdb.open(shell.data) as db:
        assert [event.json() for event in db.store().read("a")] == [EVENT["data"]] * 3


def test_a_config_file_may_have_a_windows_encoding(tmp_path: Path) -> None:
    for encoding in ("utf-8-sig", "utf-16"):
        config = tmp_path / "pyesdb.toml"
        config.write_bytes('timeout = "7s"\r\n'.encode(encoding))
        shell = Shell(tmp_path / encoding)
        shell("append", "s", "T", "--config", str(config))
        found = shell("store", "config", "default").out
        assert [line.split()[1] for line in found.splitlines() if "timeout" in line] == ["7s"]


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_sql_in_a_windows_encoding_is_read_whole(tmp_path: Path, encoding: str) -> None:
    shell = Shell(tmp_path / "data")
    shell("append", "s", "T")
    assert "Zoë" in shell("sql", "-", stdin="SELECT 'Zoë'\r\n".encode(encoding)).out
    too_long = "SELECT 1".ljust(SQL_TEXT_BYTES_MAX + 9) + "WHERE 0"
    shell("sql", "-", stdin=too_long.encode(encoding), code=2)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_certificate_authority_may_have_a_windows_encoding(tmp_path: Path, encoding: str) -> None:
    file, _ = make_certificate(tmp_path, "ca")
    file.write_text(file.read_text(), encoding, newline="\r\n")
    assert get_tls_context(str(file)).cert_store_stats()["x509"] == 1
    file.write_bytes("".encode(encoding))
    with pytest.raises(pyesdb.InvalidTarget):
        get_tls_context(str(file))


BAD = {
    "not JSON": b'{"type": "T"}\n\n{"type"\n',
    "no type": b'{"type": "T"}\n\n{"data": 1}',
    "no name": b'{"type": "T"}\n\n{"type": ""}\n',
    "no zone": b'{"type": "T"}\n\n{"type": "T", "time": "2024-01-01T00:00:00"}\n',
    "no text": b'{"type": "T"}\n\n{"type": "\xff"}\n',
}


@pytest.mark.parametrize("name", BAD)
def test_a_bad_line_of_stdin_is_named(tmp_path: Path, name: str) -> None:
    shell = Shell(tmp_path / "data")
    answer = shell("append", "a", "-", stdin=BAD[name], code=2)
    assert "Line 3" in answer.err
    assert not shell.data.exists()


@pytest.mark.parametrize("content", [b"", b"\r\n", b"[]"])
def test_importing_nothing_is_not_an_error(tmp_path: Path, content: bytes) -> None:
    shell = Shell(tmp_path / "data")
    (tmp_path / "x.jsonl").write_bytes(content)
    assert shell("import", "-", "--create", stdin=content).out.startswith("0 events stored")
    assert shell("import", str(tmp_path / "x.jsonl")).out.startswith("0 events stored")


@pytest.mark.parametrize("form", ["jsonl", "cloudevents"])
def test_an_empty_export_can_be_piped_into_import(tmp_path: Path, form: str) -> None:
    shell = Shell(tmp_path / "data")
    shell("append", "s", "T")
    nothing = shell("export", "-", "--stream", "other", "--format", form)
    taken = shell("import", "-", "--store", "b", "--create", stdin=nothing.out)
    assert taken.out.startswith("0 events stored")


@pytest.mark.parametrize(
    "last", ['{"stream": "s", "type": ""}', '{"stream": "s", "kind": 1}', "[1]"]
)
def test_an_error_in_an_unterminated_last_line_names_the_line(tmp_path: Path, last: str) -> None:
    (tmp_path / "x.jsonl").write_text(text(EVENT) + last, "utf-8")
    answer = Shell(tmp_path / "data")("import", str(tmp_path / "x.jsonl"), "--create", code=2)
    assert "x.jsonl, line 2: " in answer.err
    assert "cut off" not in answer.err


def test_the_advice_for_converting_a_file_is_printed_in_full(tmp_path: Path) -> None:
    """Advice for who writes Python is left out, but not that for who wrote the file with it."""
    (tmp_path / "x.json").write_text('{"stream": {"0": "s"}, "type": {"0": "T"}}')
    answer = Shell(tmp_path / "data")("import", str(tmp_path / "x.json"), "--create", code=2)
    assert "to_json(orient='records', lines=True)" in answer.err


@pytest.mark.parametrize(
    ("encoding", "options", "cause"),
    [
        *[(name, (), "") for name in (*ENCODINGS, "utf-16-be", "utf-32-le")],
        ("utf-8-sig", ("--encoding", "cp1252"), ""),
        ("utf-16", ("--encoding", "cp1252"), ""),
        ("cp1252", ("--encoding", "cp1252"), ""),
        ("cp1252", (), "line 2: byte 0xeb is not UTF-8"),
        ("utf-16-le", ("--encoding", "utf-16"), "line 1: this is not text in utf-16"),
    ],
)
def test_a_spreadsheet_is_imported_exactly_or_refused_with_the_cause(
    tmp_path: Path, encoding: str, options: tuple[str, ...], cause: str
) -> None:
    shell = Shell(tmp_path / "data")
    file = tmp_path / "x.csv"
    file.write_bytes('stream,type,data\r\ns,T,"{""name"": ""Zoë""}"\r\n'.encode(encoding))
    answer = shell("import", str(file), "--create", *options, code=2 if cause else 0)
    if cause:
        assert cause in answer.err
        assert "--encoding" in answer.err
    else:
        assert shell("read", "s", "--json").documents[0]["data"] == EVENT["data"]


def test_a_file_in_a_code_page_needs_the_encoding_option(tmp_path: Path) -> None:
    shell = Shell(tmp_path / "data")
    file = tmp_path / "x.jsonl"
    file.write_bytes(text(EVENT).encode("cp1252"))
    answer = shell("import", str(file), "--create", code=2)
    assert "--encoding" in answer.err
    assert "cp1252" in answer.err
    shell("import", str(file), "--create", "--encoding", "cp1252")
    assert shell("read", "s", "--json").documents[0]["data"] == EVENT["data"]
    assert "encoding" in shell("import", str(file), "--encoding", "nonsense", code=2).err


@pytest.mark.parametrize(
    "name", ["shop.csv", "shop.PARQUET", "shop.jsonl.xz", "shop.csv.gz", "shop.SQL.zst"]
)
def test_a_file_whose_extension_does_not_match_its_content_is_refused(
    tmp_path: Path, name: str
) -> None:
    shell = Shell(tmp_path / "data")
    shell("append", "s", "T")
    assert ".jsonl" in shell("export", str(tmp_path / name), code=2).err
    assert not (tmp_path / name).exists()
    shell("export", str(tmp_path / "shop.jsonl.zst"))
    assert (tmp_path / "shop.jsonl.zst").read_bytes()[:4] == b"\x28\xb5\x2f\xfd"
    answer = shell("import", str(tmp_path / "shop.jsonl.zst"), "--store", "b", "--create")
    assert answer.out.startswith("1 event stored")
