"""What `pyesdb serve` tells those who run it: a log, and its state for systemd."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.model.access import new_secret
from pyesdb.runtime.telemetry.log import logger
from pyesdb.runtime.telemetry.log_output import Form, server_logging


def logged(capsys: pytest.CaptureFixture[str], form: Form) -> str:
    with server_logging(form):
        logger.info("a client said %s", "x\nerror: forged", extra={"store": "acme"})
        try:
            raise ValueError("why\nerror: forged")
        except ValueError:
            logger.exception("it failed")
    logger.info("not any more")
    return capsys.readouterr().err


def test_a_record_is_one_json_object(capsys: pytest.CaptureFixture[str]) -> None:
    first, second = map(json.loads, logged(capsys, "json").splitlines())
    assert first.keys() == {"time", "level", "logger", "message", "store"}
    assert (first["level"], first["store"]) == ("info", "acme")
    assert (second["level"], second["message"]) == ("error", "it failed")
    assert "ValueError: why" in second["error"]


def test_log_lines_cannot_be_forged(capsys: pytest.CaptureFixture[str]) -> None:
    lines = logged(capsys, "text").splitlines()
    assert lines[0].endswith(r"info: a client said x\nerror: forged store=acme")
    assert lines[1].endswith("error: it failed")
    assert lines[-2:] == ["  | ValueError: why", "  | error: forged"]


@pytest.mark.parametrize("form", ["text", "json"])
def test_tokens_are_masked(capsys: pytest.CaptureFixture[str], form: Form) -> None:
    token = new_secret()
    with server_logging(form):
        logger.error(
            "at %s", str(token), exc_info=ValueError(token), extra={"url": f"{token}@host"}
        )
    text = capsys.readouterr().err
    assert (text.count("***"), token in text) == (3, False)


@pytest.mark.slow
def test_a_server_logs_json_from_start_to_stop(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pyesdb.cli", "serve", "--port", "0", "--log", "json"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        path = f"\0pyesdb-test-{os.getpid()}"  # an abstract one has no limit of a path's length
        systemd.bind(path)
        systemd.settimeout(60)
        process = subprocess.Popen(
            [*command, "--data", str(tmp_path / "data")],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, "NOTIFY_SOCKET": f"@{path[1:]}"},
        )
        with process:
            try:
                assert process.stderr is not None
                first = json.loads(process.stderr.readline())
                assert first["url"].startswith("pyesdb://127.0.0.1:")
                assert (first["data"], first["tls"]) == (str(tmp_path / "data"), False)
                assert systemd.recv(100) == b"READY=1"
                process.send_signal(signal.SIGTERM)
                out, rest = process.communicate(timeout=60)
                assert out == ""
                last = json.loads(rest.splitlines()[-1])
                assert (last["message"], last["logger"]) == ("stopped", "pyesdb.server")
                assert last["duration_s"] >= first["duration_s"] > 0
                assert process.returncode == 0
            finally:
                process.kill()
