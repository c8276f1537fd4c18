"""--url: the same answers as from a directory, or a refusal that says where to run the command."""

import importlib.util
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import pyesdb
from pyesdb.cli import main
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import Answer, run_here
from tests.support.contract.remote import Serving
from tests.support.earlier_catalogs import catalogs_beginning_after
from tests.support.operation_examples import command_lines

EXPORT = "export.jsonl"
BEGINS = 2**48
"""Both catalogs begin here, so that their incarnations can be compared."""
LINES = (
    *(f"{line} --json" for line in command_lines("shop", "SIDE.example")),
    "store erase shop-copy --yes --json",
    "store create acme --max-events 500 --tags eu",
    "store create acme",
    "append order-1 Placed {} --store acme --tag a --id 11111111-1111-4111-8111-111111111111",
    "append order-1 Paid {} --store acme --expected 0 --json",
    "append order-1 Paid {} --store acme --expected 7 --json",
    "read order-1 --store acme --json",
    "read --all --store acme --backwards",
    "read nothing --store acme",
    "tail --store acme --lines 1 --limit 1 --json",
    "streams --store acme --json",
    "sql SELECT(type)FROM(events) --store acme --json",
    "sub push billing http://127.0.0.1 --store acme --secret-file none",
    "mcp --help",
    "stream info order-1 --store acme --json",
    "stream metadata order-1 --store acme --max-count 5 --json",
    "stream truncate order-1 --store acme --before 1 --json",
    "stream delete order-1 --store acme --json",
    "stream recover order-1 --store acme --json",
    "stream recover order-1 --store acme --json",
    "stream delete order-1 --store acme --json",
    "append order-2 Placed {} --store acme",
    "stream tombstone order-2 --store acme --json",
    "append order-2 Placed {} --store acme --json",
    "append order-3 Placed {} --store acme",
    "snapshot record cart order-3 0 {} --store acme --json",
    "snapshot show cart order-3 --store acme --json",
    "snapshot list --store acme --json",
    "snapshot delete cart order-3 --store acme --json",
    "sub create billing --store acme --type Placed --json",
    "sub update billing --store acme --window 9 --json",
    "sub status billing --store acme --json",
    "sub list --store acme",
    "sub watch billing --store acme --every 1ms --limit 2 --json",
    "sub parked billing --store acme --json",
    "sub replay billing --store acme --all --json",
    "sub discard billing --store acme --all --json",
    "sub reset billing --store acme --after end --json",
    "sub remove billing --store acme --json",
    "sub status billing --store acme --json",
    f"export {EXPORT} --store acme --force --json",
    f"import {EXPORT} --store copy --create --json",
    "kurrent-position 5 --store acme --json",
    "store stats acme --json",
    "store config acme --json",
    "config show --store acme --json",
    "store update acme --timeout 30 --json",
    "store update acme --max-events nonsense --json",
    "store template save tenant --max-events 9 --json",
    "store template show tenant --json",
    "store template remove tenant --json",
    "store update acme --allow-redaction true --json",
    'append person-1 Named {"name":"Ada"} --store acme',
    "redact --stream person-1 --set name=unknown --reason asked --yes --store acme --json",
    "export-person 1 --stream person-1 --store acme",
    "erase-person 1 --stream person-1 --reason asked --yes --store acme --json",
    "store freeze acme --json",
    "append order-3 Placed {} --store acme --json",
    "store thaw acme --json",
    "store scavenge acme --json",
    "store copy acme second --json",
    "store remove second --json",
    "store trash",
    "store recover second --as third --json",
    "store remove third --purge --json",
    "store backup acme SIDE.backup --json",
    "store backup acme SIDE.backup --json",
    "store backup --all --dir SIDE --keep 2 --json",
    "store restore SIDE.backup --as third --json",
    "store restore SIDE.backup --json",
    "store restore --from SIDE --json",
    "store remove third --purge --json",
    "store status third --json",
    "store clean --action remove --older-than 30d --json",
    "store verify --all --json",
    "store verify acme nothing",
    "top --once --every 1ms --json",
    "work no_such_application:worker",
    "check-types no_such_application:types",
    "cluster add d=d.example.com --json",
    "cluster drain d --json",
    "cluster remove d --json",
    "cluster upgrade --json",
    "cluster recover --json",
    "cluster status --json",
    "cluster verify --json",
    "backup status --json",
    "backup list --json",
    "backup test --json",
    "backup erase acme --json",
    "backup stop --json",
    f"backup delete file:///nowhere --database {'0' * 8}-0000-0000-0000-{'0' * 12} --json",
    f"backup forget file:///nowhere --database {'0' * 8}-0000-0000-0000-{'0' * 12} --json",
    "audit --store acme --json",
    "access add billing --store acme --may read --json",
    "access list --json",
    "access rotate billing --json",
    "access remove billing --json",
    "access remove billing --json",
)
"""Run in this order, with the same result on both sides."""

ELSEWHERE = {
    "backup databases file:///nowhere": "no database",
    "backup ship file:///nowhere": "the server's machine",
    "bench": "the server's machine",
    "cluster dev": "no database",
    "cluster init shop": "no database",
    "completion bash": "no database",
    "config example": "no database",
    "config show": "the server",
    "console": "the server's machine",
    "demo": "its own database",
    "doctor --rebuild-catalog": "the database's files",
    "doctor here": "the database's files",
    "key new": "no database",
    "schema read": "no database",
    "serve": "the server's machine",
    "store rekey acme": "the server's machine",
    "version": "no database",
}
"""Commands that refuse --url, and what they say."""

_DIFFERS = re.compile(
    r'[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|"(token|data_dir|source|digest|sha256)": "[^"]*"'
    r'|@\d+:[0-9a-f]{24}|"bytes": \d+, "held_by"|"file_bytes": \d+|"clients": .*'
    r'|\S*\b(ours|servers)\b[^" ]*'
    r'|"metadata": \{"actor": .*?, "content_type"'
)
"""Random ids, what contains the identity or the path of a database, the size of files (those of the
server are open, so they have a log), the clients of the server, and who made a change."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Serving]:
    with catalogs_beginning_after(BEGINS):
        running = Serving(pyesdb.open(tmp_path / "served"))
    yield running
    running.close()


def same(answer: Answer) -> tuple[int, str, str]:
    return answer.code, _DIFFERS.sub("~", answer.out), _DIFFERS.sub("~", answer.err)


@pytest.mark.slow
@pytest.mark.usefixtures("clock")
def test_answers_from_a_server_equal_answers_from_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: Serving
) -> None:
    monkeypatch.chdir(tmp_path)
    with catalogs_beginning_after(BEGINS):
        pyesdb.open("here").close()
    for line in LINES:
        here = run_here(*line.replace("SIDE", "ours").split(), "--data", "here")
        there = run_here(*line.replace("SIDE", "servers").split(), "--url", server.url)
        assert same(there) == same(here), line


def test_doctor_checks_the_stores_of_a_server(server: Serving) -> None:
    store = server.database.create_store("shop")
    store.append("gone", pyesdb.NewEvent("Moved"))
    store.delete_stream("gone")
    for is_waiting in True, False:
        store.scavenge(rewrite=not is_waiting)
        answer = run_here("doctor", "--url", server.url)
        assert (answer.code, "store scavenge shop --rewrite" in answer.out) == (0, is_waiting)
        assert "only the stores were checked" in answer.out


def leaves(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[str]:
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from leaves(below, (*path, name))
    else:
        yield " ".join(path)


def test_these_tests_cover_every_command() -> None:
    listed = [*LINES, *ELSEWHERE]
    for command in {*leaves(main), *ANSWERS} - {"work check"}:  # that names an option's document
        assert any(f"{line} ".startswith(f"{command} ") for line in listed), command


@pytest.mark.parametrize("line", ELSEWHERE)
def test_local_commands_explain_where_to_run_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(EXPORT).touch()
    for words in ([*line.split(), "--url", "pyesdb://h"], ["--url", "pyesdb://h", *line.split()]):
        answer = run_here(*words)
        assert answer.code == 2
        assert ELSEWHERE[line] in " ".join(answer.err.split())


@pytest.mark.parametrize("line", ["doctor --rebuild-catalog", "serve", "store rekey a"])
def test_commands_for_files_refuse_the_server_of_the_environment(
    monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setenv("PYESDB_URL", "pyesdb://127.0.0.1")
    answer = run_here(*line.split())
    assert (answer.code, "PYESDB_URL names a server" in answer.err) == (2, True)


def test_options_take_precedence_over_the_url_and_data_dir_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: Serving
) -> None:
    for name in ("one", "two"):
        with pyesdb.open(tmp_path / name) as db:
            db.create_store(name)
    server.database.create_store("served")

    def stores(*words: str) -> str:
        answer = run_here("store", "list", *words)
        assert answer.code == 0, answer
        return answer.lines[-1].split()[0]

    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path / "one"))
    assert stores() == "one"
    monkeypatch.setenv("PYESDB_URL", server.url)
    assert stores() == "served"
    assert stores("--data", str(tmp_path / "two")) == "two"
    monkeypatch.setenv("PYESDB_URL", str(tmp_path / "two"))
    assert stores("--url", server.url) == "served"


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("--url", "pyesdb://h", "--data", "d"), "not both"),
        (("--url", "http://127.0.0.1"), "pyesdb://HOST:PORT"),
        (("--url", ""), "The value is empty"),
        (("--url", "pyesdb://h", "--config", "c.toml"), "--config is for directories"),
    ],
)
def test_a_wrong_target_is_refused(words: tuple[str, ...], says: str) -> None:
    answer = run_here("store", "list", *words)
    assert (answer.code, says in answer.err) == (2, True), answer


def test_an_unreachable_server_is_a_retryable_error() -> None:
    with socket.socket() as unused:  # bound, but not listening: connections are refused
        unused.bind(("127.0.0.1", 0))
        address = f"pyesdb://127.0.0.1:{unused.getsockname()[1]}"
        answer = run_here("store", "list", "--url", address, "--json")
    assert answer.code == 6
    assert answer.error["code"] == "connection_lost"
    assert "pyesdb serve" in answer.error["message"]


@pytest.mark.parametrize(
    ("line", "missing", "extra"),
    [
        ("serve", "uvicorn", "server"),
        ("serve --port 0 --tls-cert cert.pem", "cryptography", "server"),
        ("store list --url pyesdb://127.0.0.1", "websockets", "client"),
    ],
)
def test_a_missing_extra_is_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, line: str, missing: str, extra: str
) -> None:
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: (name != missing and find(name)) or None
    )
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cert.pem").touch()
    answer = run_here(*line.split())
    assert (answer.code, f'pip install "pyesdb[{extra}]"' in answer.err) == (2, True)
