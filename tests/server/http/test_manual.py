"""Runs the curl and JavaScript examples of the page about the HTTP API."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.docs.commands import HOWTO
from tests.support.programs import program
from tests.support.server.api import Api, api

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

__all__ = ["api"]


def test_the_examples_run(api: Api, tmp_path: Path) -> None:
    text = (HOWTO / "http.md").read_text("utf-8")
    variables = {
        "PATH": os.pathsep.join(os.path.dirname(program(name)) for name in ("curl", "jq")),
        "API": f"http://127.0.0.1:{api.port}/api/v1",
        "TOKEN": api.token,
    }

    def run(language: str, *command: str) -> str:
        blocks = re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        done = subprocess.run(
            [*command, "".join(blocks)],
            env=variables,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    printed = run("sh", program("sh"), "-ec")
    assert printed.count('"data":{"total": 19.90}') == 2
    assert '"source":"/warehouse"' in printed
    assert '"data":{"kilograms": 1.50}' in printed
    assert printed.count("mailed order-1") == 1
    assert '"attempts":3,"reason":"no total"' in printed
    assert '{"count":1}' in printed
    assert 'event: result\ndata: {"ok":true,"events":2,' in printed
    printed = run("js", program("node"), "--input-type=module", "--eval")
    assert re.fullmatch(r"read order-1 OrderPlaced\nfollowed OrderPaid up to c1\.\d+\.3\n", printed)
