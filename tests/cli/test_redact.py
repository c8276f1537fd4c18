"""`pyesdb redact`, `export-person` and `erase-person`."""

from pathlib import Path

import pytest

from tests.support.cli.fixtures import Shell, run_here


def test_a_redaction_does_what_its_preview_showed(shell: Shell) -> None:
    shell("append", "a", "Named", '{"name":"Ada","n":1}')
    shell("store", "update", "default", "--allow-redaction", "true")
    line = "redact", "--payload", "name=Ada", "--set", "name=***", "--set", "n=1.10"
    preview = shell(*line, "--set-metadata", "by=null", "--dry-run").out
    assert '{"name":"***","n":1.10}' in preview
    assert "No event has a value to replace at metadata.by." in preview
    assert shell(*line, "--reason", "7").out.startswith("Redacted 1 of 1 selected event.")
    shell("redact", "1", "--whole-data", "-", "--reason", "7", stdin="[]")
    assert shell("read", "a", "--json").documents[0]["data"] == []


def test_incomplete_or_conflicting_options_are_a_usage_error() -> None:
    for line in "--set a=1", "1 --all --set a=1", "1", "1 --set a", "1 --set a=1 --set a=2":
        answer = run_here("redact", *line.split(), "--reason", "7")
        assert (answer.code, "Specify" in answer.err) == (2, True)


def test_commands_warn_of_events_that_a_filter_nearly_matches(shell: Shell) -> None:
    shell("append", "a", "Named", "-", stdin='{"id":7,"name":"A"}\n{"id":"7","name":"A"}\n')
    shell("store", "update", "default", "--allow-redaction", "true")
    redact = "redact", "--set", "name=***", "--reason", "7"
    for line in (
        ("read", "--all"),
        ("export", "-"),
        ("store", "copy", "default", "b"),
        (*redact, "--dry-run"),
    ):
        assert """write 'id="7"'""" in shell(*line, "--payload", "id=7").err
    assert "Nothing was changed" in shell(*redact, "--payload", "id=7", code=2).err
    assert "--missing-ok" in shell(*redact, "1", "--set", "nmae=0", code=2).err
    shell("append", "b", "Named", """{"name":"Ada","to":"Ada"}""")
    assert "--elsewhere-ok" in shell(*redact, "3", code=2).err
    shell(*redact, "3", "--set", "nmae=0", "--missing-ok", "--elsewhere-ok")
    assert shell(*redact, "--stream", "a").err == ""


PEOPLE = """
import dataclasses, pyesdb
types = pyesdb.EventTypes()
Issued = dataclasses.make_dataclass("Issued", [("id", int), ("email", str)])
types.add(Issued, person="id", personal={"email": ""})
"""


def test_an_export_that_lacks_the_types_prints_nothing(shell: Shell) -> None:
    shell("append", "customer-7", "Registered", '{"email":"ada@example.org"}')
    line = "export-person", "7", "--stream", "customer-7"
    answer = shell(*line)
    assert (len(answer.documents), answer.err) == (1, "")
    shell("append", "a", "Issued", '{"id":7,"email":"ada@example.org"}')
    answer = shell(*line, code=2)
    assert (answer.out, "stream 'a'" in answer.err) == ("", True)
    assert "--elsewhere-ok" in answer.err
    assert len(shell(*line, "--elsewhere-ok").documents) == 1


def test_erase_person_does_what_its_preview_showed(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "personal_types.py").write_text(PEOPLE)
    monkeypatch.syspath_prepend(tmp_path)
    shell("append", "customer-7", "Registered", '{"email":"ada"}')
    shell("append", "a", "Issued", '{"id":7,"email":"ada"}', "--tag", "ada")
    assert "--stream, --types" in shell("erase-person", "7", code=2).err
    line = "erase-person", "7", "--stream", "customer-7", "--types", "personal_types:types"
    assert "--reason" in shell(*line, code=2).err
    assert "--elsewhere-ok" in shell(*line, "--dry-run", code=2).err
    assert shell(*line, "--elsewhere-ok", "--dry-run").out.splitlines() == [
        "This would remove 1 event, and redact 1 event.",
        "Stream customer-7: 1 event",
        "Positions to redact: 2",
    ]
    exported = shell("export-person", *line[1:]).documents  # it has the tag, so it is complete
    assert [event["data"]["email"] for event in exported] == ["ada", "ada"]
    shell("store", "copy", "default", "staging")
    assert "--keep-copies" in shell(*line, "--elsewhere-ok", "--dry-run", code=4).err
    line += ("--with-copies",)
    assert "copies: staging" in shell(*line, "--elsewhere-ok", "--dry-run").out
    assert shell(*line, "--elsewhere-ok", "--reason", "7", "--json").documents[0]["removed"] == 1
    (event,) = shell("read", "--all", "--json").documents
    assert event["data"] == {"id": 7, "email": ""}
    assert "no fields are declared" in shell(*line[:4], "--reason", "7").out
    shell("erase-person", "8", "--stream", "customer-8", "--reason", "8", code=3)
