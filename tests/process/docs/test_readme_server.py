"""The section "Server" of the README runs as it is written, except for the port."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import pyesdb
from pyesdb.cli import main
from tests.support.docs.examples import ADDRESS, BLOCK, ROOT

README = (ROOT / "README.md").read_text("utf-8")
SECTION = README.partition("\n## Server\n")[2].partition("\n## ")[0]
(COMMANDS,) = re.findall(r"^```text\n(.*?)^```$", SECTION, re.MULTILINE | re.DOTALL)
INSTALL, SERVE = map(shlex.split, COMMANDS.splitlines())


def test_the_extras_exist() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert INSTALL == ["pip", "install", ".[server,client]"]
    assert {"server", "client"} <= set(project["optional-dependencies"])


def test_the_address_is_where_the_server_listens_by_default() -> None:
    serve = main.get_command(main.make_context("pyesdb", ["serve"]), "serve")
    assert serve is not None
    options = serve.make_context("serve", SERVE[2:]).params
    assert "pyesdb://{host}:{port}".format(**options) == ADDRESS


def test_a_second_process_appends_follows_and_consumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twice: the second run meets what the first has left."""
    (program,) = [block for block in BLOCK.findall(README) if ADDRESS in block]
    assert program in SECTION
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with subprocess.Popen([*SERVE, "--port", "0"], stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            url = server.stdout.readline().split()[-1]
            client = [sys.executable, "-W", "error", "-c", program.replace(ADDRESS, url)]
            for _ in range(2):
                printed = subprocess.check_output(client, text=True, timeout=60)
                assert printed.splitlines() == re.findall(r"print\(.*# (.*)", program)
        finally:
            server.terminate()
    with pyesdb.open("shop-data", create=False) as db:
        assert db.store_stats("shop").events == 2
        assert db.store("shop").subscription_info("invoices").lag == 0
