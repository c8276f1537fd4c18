"""What commands print under --json is what their schema says, for every command that has --json."""

import json
from pathlib import Path
from typing import Any

import click
import msgspec
import pytest

import pyesdb
from pyesdb.cli import main
from tests.support.cli.command_tree import ANSWERS, commands
from tests.support.cli.fixtures import Shell, run_here
from tests.support.operation_examples import command_lines

WITHOUT = {"demo"}
"""It prints its steps as it goes; tests/cli/test_demo.py knows them."""


def has_json(command: click.Command) -> bool:
    return any("--json" in parameter.opts for parameter in command.params)


LINES: dict[str, list[str]] = {
    "append": ["append s Placed {} --store a", "append s - --store a"],
    "access add": ["access add billing --store a --may read --calls-per-second 9"],
    "access list": ["access list"],
    "access rotate": ["access rotate billing"],
    "access remove": ["access remove billing"],
    "audit": ["audit", "audit --store a --after 1"],
    "backup ship": ["backup ship BUCKET --once"],
    "backup status": ["backup status"],
    "backup list": ["backup list a", "backup list --from BUCKET"],
    "backup test": ["backup test a"],
    "backup erase": ["backup erase a"],
    "backup databases": ["backup databases BUCKET"],
    "backup stop": ["backup stop"],
    "backup forget": ["backup forget BUCKET --database FOLDER"],
    "bench": ["bench --seconds 0.005"],
    "config show": ["config show", "config show --store a"],
    "read": ["read s --store a", "read --all --store a --type Placed"],
    "tail": ["tail --store a --after 0 --limit 1"],
    "doctor": ["doctor"],
    "export": ["export events.jsonl --store a"],
    "import": ["import events.jsonl --store imported --create"],
    "snapshot record": ["snapshot record cart s 0 {} --store a"],
    "snapshot show": ["snapshot show cart s --store a"],
    "snapshot list": ["snapshot list --store a"],
    "snapshot delete": ["snapshot delete cart s --store a"],
    "store create": ["store create b --tags eu"],
    "store list": ["store list", "store list --system", "store list --idle-for 1ms"],
    "store stats": ["store stats", "store stats a"],
    "store verify": ["store verify a", "store verify --all"],
    "store update": ["store update a --timeout 9 --set description=null"],
    "redact": ["redact 1 --set n=0 --reason 7 --store a"],
    "export-person": ["export-person 7 --stream s --store a"],
    "erase-person": ["erase-person 7 --stream s --dry-run --store a"],
    "store scavenge": ["store scavenge a"],
    "store template save": ["store template save small --max-events 10"],
    "store template show": ["store template show small"],
    "store clean": ["store clean --action remove --older-than 1ms --keep a --prefix b --dry-run"],
    "store backup": ["store backup a a.backup", "store backup --all --dir backups"],
    "store copy": ["store copy a d", "store copy a e --as-of 1 --type Placed"],
    "store remove": ["store remove b"],
    "store recover": ["store recover b --as f"],
    "stream info": ["stream info s --store a"],
    "stream metadata": ["stream metadata s --max-age 30d --max-count 9 --custom {} --store a"],
    "stream truncate": ["stream truncate s --before 1 --store a"],
    "stream recover": ["stream recover s --store a"],
    "sql": ["sql SELECT(1) --store a"],
    "streams": ["streams --store a"],
    "sub create": ["sub create all --store a", "sub create late --after end --store a"],
    "sub list": ["sub list --store a"],
    "sub status": ["sub status all --store a"],
    "sub update": ["sub update all --window 9 --store a"],
    "sub watch": ["sub watch all --limit 1 --store a"],
    "sub parked": ["sub parked poisoned --store p"],
    "sub replay": ["sub replay all --all --store a"],
    "sub discard": ["sub discard all --all --store a"],
    "sub reset": ["sub reset all --after 0 --store a"],
    "sub remove": ["sub remove all --store a"],
    "top": ["top --once --every 1ms"],
    "stream delete": ["stream delete s --store a"],
    "stream tombstone": ["stream tombstone s --store a"],
}
"""A session in this order: of each command, lines with different answers."""
SESSION = [
    (next(name for name in ANSWERS if f"{line} ".startswith(f"{name} ")), line)
    for line in command_lines("shop", "shop.backup")
] + [(name, line) for name, lines in LINES.items() for line in lines]


WITH_CIPHERS = {"store rekey"}
"""tests/encryption/test_cli.py runs it and holds what it prints against its type."""


ENDLESS = {"serve", "console", "cluster dev"}
"""Other tests start and end them."""

OF_A_CLUSTER = {
    "cluster add",
    "cluster drain",
    "cluster init",
    "cluster recover",
    "cluster remove",
    "cluster status",
    "cluster upgrade",
    "cluster verify",
}
"""test_changing_nodes.py, test_init.py and test_overview.py in tests/cluster run them."""


def test_every_command_with_json_output_has_an_answer_type_and_a_test_case() -> None:
    found = {name for name, command in commands(main) if has_json(command)}
    elsewhere = WITH_CIPHERS | ENDLESS | OF_A_CLUSTER | {"sub push", "version", "kurrent-position"}
    elsewhere.add("check-types")  # test_check_types.py
    elsewhere.add("backup delete")  # tests/engine/shipping/test_after_a_recovery.py
    elsewhere.add("work")  # tests/worker/test_all_stores.py
    variants = {"work check"}  # tests/worker/test_checks.py
    assert found - WITHOUT == set(ANSWERS) - variants == set(dict(SESSION)) | elsewhere


def _park(shell: Shell) -> None:
    """A store `p` with a parked event."""
    with pyesdb.open(shell.data) as db:
        store = db.create_store("p")
        store.append("s", pyesdb.NewEvent("Bad"))
        store.save_subscription("poisoned", pyesdb.select.everything)
        with store.consume("poisoned") as consumer:
            consumer.nack(next(consumer), "park", reason="bad")


@pytest.mark.slow
def test_every_answer_matches_its_schema(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shell("store", "create", "a", "--description", "first", "--allow-redaction", "true")
    shell("append", "s", "Placed", '{"n": 1}', "--store", "a")
    _park(shell)
    empty: list[str] = []
    for name, line in SESSION:
        stdin = '{"type": "Placed"}\n' if " - " in line else ""
        words = line.replace("BUCKET", (tmp_path / "bucket").as_uri()).split()
        if words[-1] == "FOLDER":
            [words[-1]] = [folder.name for folder in (tmp_path / "bucket").iterdir()]
        run = run_here if name == "backup databases" else shell  # it takes no --data
        documents = run(*words, "--json", stdin=stdin).documents
        if not documents:
            empty.append(line)
        for document in documents:
            msgspec.convert(document, ANSWERS[name])
    assert empty == []


@pytest.mark.parametrize("name", ANSWERS)
def test_schemas_are_printed(name: str) -> None:
    answer = run_here("schema", *name.split())
    assert answer.code == 0
    schema: dict[str, Any] = json.loads(answer.out)
    [definition] = [d for key, d in schema["$defs"].items() if schema["$ref"].endswith("/" + key)]
    assert definition["additionalProperties"] is False
    assert definition["description"]


def test_an_unknown_command_names_the_known_ones() -> None:
    answer = run_here("schema", "store", "frobnicate")
    assert answer.code == 2
    assert "store list" in answer.err
