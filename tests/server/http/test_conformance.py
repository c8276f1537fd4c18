"""Schemathesis finds no difference between the OpenAPI document and a real server."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.server.http.table import ROUTES
from tests.support.programs import library
from tests.support.server.http import PATIENCE_S, http_server

pytestmark = pytest.mark.slow

HOOKS = Path(__file__).parents[2] / "support" / "server" / "schemathesis_hooks.py"
SETTINGS = f"""
hooks = '{HOOKS}'
max-stream-events = 1  # an event stream has no end
request-timeout = {PATIENCE_S}
suppress-health-check = ["too_slow"]  # the machine may be busy

[phases.fuzzing]  # values from responses would make the runs differ
extra-data-sources = {{ responses = false }}
error-feedback = {{ enabled = false }}

[checks.negative_data_rejection]  # a request can have a second fault, or a short deadline
expected-statuses = [400, 401, 404, 405, 409, 410, 412, 413, 415, 422, 503, 504]
"""


@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--phases fuzzing --max-examples 5", id="short"),
        pytest.param("--phases coverage", id="bounds", marks=pytest.mark.long),
        pytest.param("--phases fuzzing --max-examples 30", id="long", marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(1800)
def test_every_operation_passes_all_checks(tmp_path: Path, options: str) -> None:
    library("schemathesis")
    (tmp_path / "schemathesis.toml").write_text(SETTINGS)
    with http_server(tmp_path / "data") as server:
        api = f"http://127.0.0.1:{server.port}/api/v1"
        program = Path(sys.executable).with_name("schemathesis")
        command = [program, "run", f"{api}/openapi.json", *options.split()]
        command += ["--checks", "all", "--generation-deterministic", "--no-shrink", "--no-color"]
        command += ["--header", f"Authorization: Bearer {server.token}"]
        variables = {"API": api, "TOKEN": server.token, "no_proxy": "127.0.0.1"}
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"Tested: {len(ROUTES) - 1}\n" in done.stdout  # all but the document's own route
