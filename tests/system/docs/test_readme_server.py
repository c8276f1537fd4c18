"""The README's example runs through a server as the README says, except for the port."""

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
(EXAMPLE,) = BLOCK.findall(README)
_BLOCKS = re.findall(r"^```text\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
(COMMANDS,) = [block for block in _BLOCKS if "pyesdb serve" in block]
INSTALL, SERVE = map(shlex.split, COMMANDS.splitlines())


def test_the_extras_in_the_readme_exist() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert INSTALL == ["pip", "install", ".[server,client]"]
    assert {"server", "client"} <= set(project["optional-dependencies"])


def test_the_readme_uses_the_default_address_of_the_server() -> None:
    serve = main.get_command(main.make_context("pyesdb", ["serve"]), "serve")
    assert serve is not None
    options = serve.make_context("serve", SERVE[2:]).params
    assert "pyesdb://{host}:{port}".format(**options) == ADDRESS
    assert f'open `"{ADDRESS}"` instead of `"shop-data"`' in README


@pytest.mark.slow
def test_the_example_runs_through_a_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with subprocess.Popen([*SERVE, "--port", "0"], stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        try:
            program = EXAMPLE.replace("shop-data", server.stdout.readline().split()[-1])
            assert "pyesdb://127.0.0.1:" in program
            client = [sys.executable, "-W", "error", "-c", program]
            printed = subprocess.check_output(client, text=True, timeout=60)
        finally:
            server.terminate()
    assert printed.splitlines() == ["0 OrderPlaced {'total': 30}", "1 OrderPaid {'by': 'card'}"]
    with pyesdb.open("shop-data", create=False) as db:
        assert db.store_stats("tenant-acme").events == 2
