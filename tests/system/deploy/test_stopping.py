"""After which ends of a node its systemd unit stops the nats-server. No systemd runs."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.cluster.nats.process import CONFIGURATION, PID
from tests.support.deploy.files import DEPLOY

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("result", "file", "is_stopped"),
    [
        ("signal", CONFIGURATION, False),
        ("oom-kill", CONFIGURATION, False),
        ("timeout", CONFIGURATION, True),
        ("exit-code", CONFIGURATION, True),
        ("success", "another program that has reused the pid", False),
    ],
)
def test_systemd_stops_the_log_server_unless_the_node_has_crashed(
    result: str, file: str, is_stopped: bool, tmp_path: Path
) -> None:
    text = (DEPLOY / "systemd" / "pyesdb-node.service").read_text().replace("\\\n", " ")
    keys = {key: value for key, _, value in (line.partition("=") for line in text.splitlines())}
    assert keys["KillMode"] == "process"
    command = shlex.split(keys["ExecStopPost"].removeprefix("-").replace("$$", "$"))
    variables = {**os.environ, "SERVICE_RESULT": result, "PYESDB_DATA_DIR": str(tmp_path)}
    (folder := tmp_path / "log").mkdir()
    stand_in = [sys.executable, "-c", "input()", str(folder / file)]
    with subprocess.Popen(stand_in, stdin=subprocess.PIPE) as server:
        (folder / PID).write_text(str(server.pid))
        with subprocess.Popen(command, env=variables) as cleanup:
            if is_stopped:
                server.wait()
        assert cleanup.returncode == 0
        assert (server.poll() is not None) == is_stopped
        server.kill()
