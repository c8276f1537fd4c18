"""The command as a process: environment, encodings, pipes. Other tests run commands in process."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from tests.support.cli.fixtures import Shell, run_there

pytestmark = pytest.mark.slow


def test_the_command_handles_environment_stdin_and_unicode(tmp_path: Path) -> None:
    shell = Shell(tmp_path / "data")
    lines = "".join(
        json.dumps({"type": "Grüße", "data": {"n": n, "☃": "ü"}}) + "\n" for n in (1, 2)
    )
    done = run_there(
        "append", "straße", "-", stdin=lines, PYTHONUTF8="1", PYESDB_DATA_DIR=str(shell.data)
    )
    assert (done.code, done.err) == (0, "")
    found = shell("read", "straße", "--json").documents
    assert [event["data"] for event in found] == [{"n": 1, "☃": "ü"}, {"n": 2, "☃": "ü"}]


def test_an_error_is_one_line_without_a_traceback(tmp_path: Path) -> None:
    answer = run_there("read", "s", "--data", str(tmp_path / "no"))
    assert (answer.code, answer.out) == (3, "")
    assert answer.err.count("\n") == 1
    assert answer.err.startswith("DatabaseNotFound: ")


def test_a_closed_output_pipe_is_not_a_failure(tmp_path: Path) -> None:
    shell = Shell(tmp_path / "data")
    shell("append", "s", "T", "-", stdin=(json.dumps({"text": "x" * 200}) + "\n") * 2_000)
    command = [sys.executable, "-m", "pyesdb.cli", "read", "s", "--json", "--data", str(shell.data)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=dict(os.environ)
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert json.loads(process.stdout.readline())["version"] == 0
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait() == 141


def test_a_server_names_its_address_and_ends_with_sigterm(tmp_path: Path) -> None:
    shell = Shell(tmp_path / "data")
    command = [sys.executable, "-m", "pyesdb.cli", "serve", "--port", "0", "--json"]
    with subprocess.Popen(
        [*command, "--data", str(shell.data)], stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            url = json.loads(process.stdout.readline())["url"]
            with pyesdb.open(url) as db:
                db.store().append("s", pyesdb.NewEvent("E", 1))
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
        finally:
            process.kill()
    assert shell("read", "s", "--json").documents[0]["data"] == 1
