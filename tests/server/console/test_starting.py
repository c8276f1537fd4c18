"""The ways to get a console: `pyesdb console`, the link of `pyesdb serve`, a mounted server."""

import os
import pty
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

import pyesdb
from pyesdb import NewEvent, operations, server
from pyesdb.server.access.rights import Identity
from pyesdb.server.app import App
from pyesdb.server.console.app import load_pages
from pyesdb.server.console.routes import ACTIONS
from tests.support.programs import node_package, program
from tests.support.server.console import Browser, browser
from tests.support.server.serve_command import COMMAND

pytestmark = pytest.mark.slow


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with pyesdb.open(tmp_path / "shop", durability="os") as db:
        db.store().append("s", NewEvent("Placed"))
    return tmp_path / "shop"


@contextmanager
def link_of(*words: str) -> Iterator[httpx.URL]:
    """Run a command on a terminal, and return the link that it prints."""
    reader, terminal = pty.openpty()
    command = [*COMMAND, *words, "--port", "0"]
    with (
        open(reader) as output,
        subprocess.Popen(command, stdout=terminal, stderr=subprocess.PIPE, text=True) as process,
    ):
        os.close(terminal)
        try:
            link = httpx.URL(next(line for line in output if "http://" in line).split()[-1])
            yield link
        finally:
            process.terminate()
        assert link.params["code"] not in process.communicate()[1]
        assert process.returncode == 0


def test_the_console_of_a_directory_only_reads(data: Path) -> None:
    with link_of("console", str(data)) as link, browser(link.port) as user:
        assert user.get("/").response.url.path == "/login"
        start = user.get(str(link))
        assert "New store" not in start.text
        page = user.get(start.one("tbody").link("default"))
        assert ("Placed" in page.text, "Append" in page.text, page.errors) == (True, False, [])
        refused = user.post("/stores/default/append", {"type": "T", "idempotency_key": "k"})
        assert (refused.status, "--write" in refused.errors[0]) == (403, True)
        base = "/stores/default"
        assert user.get(f"{base}/sql", sql="select type from events").one("td").text == "Placed"
        assert "is intact" in user.get(f"{base}/verify").one("h1").text
        backup = data.with_name("downloaded")
        backup.write_bytes(user.client.get(f"{base}/backup").raise_for_status().content)
        load_pages()
        for path in ACTIONS:
            address = path.format(store="default")
            for answer in (user.get(address), user.post(address, {"idempotency_key": "k"})):
                assert (answer.status, "--write" in answer.errors[0]) == (403, True), path
        with pyesdb.open(data) as db:
            assert db.restore_backup(backup, as_="restored").stats().events == 1
            assert db.store().stats().events == 1
            db.store().append("s", NewEvent("Paid"))
        assert "Paid" in user.get("/stores/default").text


@pytest.mark.parametrize("words", [("console", "--write"), ("serve",)])
def test_a_link_logs_in_once(data: Path, words: tuple[str, ...]) -> None:
    with link_of(*words, "--data", str(data)) as link:
        with browser(link.port) as user:
            assert user.get("/login", code="guess").status == 403
            assert user.get(str(link)).one(".who").one("b").text == "local"
            assert user.act("/stores/default/append", type="T").all(".flash")
        with browser(link.port) as second:
            assert "has been used" in second.get(str(link)).errors[0]
            assert "has printed a new link" in second.get(str(link)).errors[0]


def test_a_server_prints_no_link_into_a_pipe(data: Path) -> None:
    command = [*COMMAND, "serve", "--port", "0", "--data", str(data)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        process.terminate()
        assert "code=" not in first + process.stdout.read()


@contextmanager
def mounted(application: App) -> Iterator[Browser]:
    outer = Starlette(routes=[Mount("/my events", application)])
    try:
        with TestClient(outer, base_url="http://127.0.0.1") as client:
            yield Browser(client)
    finally:
        application.close()


def test_every_address_has_the_prefix_of_a_mounted_server(data: Path) -> None:
    root = "/my%20events"
    with pyesdb.open(data) as db, mounted(server.app(db)) as user:
        token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        pages = [user.get(f"{root}/")]
        pages.append(user.submit(pages[0], token=token))
        pages.append(user.act(f"{root}/stores/default/append?stream=s", type="T"))
        pages += [user.get(f"{root}/stores/default{path}") for path in ("?event=1", "/streams")]
        for page in pages:
            assert page.status == 200
            addresses = re.findall(
                r'(?:href|src|action|url|load|link|from)="([^#"]+)', page.response.text
            )
            assert [address for address in addresses if not address.startswith(f"{root}/")] == []
        assert {cookie.path for cookie in user.client.cookies.jar} == {root}


def test_an_application_can_authenticate_the_users(data: Path) -> None:
    def authenticate(scope: dict) -> Identity | None:
        return Identity("ada") if (b"x-user", b"ada") in scope["headers"] else None

    with pyesdb.open(data) as db, mounted(server.app(db, authenticate)) as user:
        assert user.get("/my%20events/").status == 403
        user.client.headers["x-user"] = "ada"
        assert user.get("/my%20events/").one(".who").one("b").text == "ada"


def test_the_scripts_pass_the_type_check() -> None:
    compiler = node_package("typescript") / "bin" / "tsc"
    modules = sorted((Path(server.__file__).parent / "console" / "static").glob("*.js"))
    options = "--noEmit --allowJs --checkJs --strict --skipLibCheck --target es2023 --module esnext"
    command = [program("node"), compiler, *options.split(), *modules]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
