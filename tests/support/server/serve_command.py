"""Runs `pyesdb serve` in another process."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.options import chosen

COMMAND = [sys.executable, "-m", "pyesdb.cli"]
SERVE = ["serve", f"--processes={chosen.processes}"] if chosen.processes > 1 else ["serve"]
"""The words that start a server with as many processes as this run of pytest asks for."""


@contextmanager
def served(data: Path, *options: str) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """`pyesdb serve` in a process of its own, and its address."""
    port = () if "--port" in options else ("--port", "0")
    command = [*COMMAND, *SERVE, *port, "--data", str(data), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().split()[-1], process
        finally:
            process.send_signal(signal.SIGTERM)


def make_certificate(
    folder: Path, name: str, places: str = "IP:127.0.0.1,DNS:localhost"
) -> tuple[Path, Path]:
    cert, key = folder / f"{name}.pem", folder / f"{name}.key"
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName={places}"]
    kind = ["-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    files = ["-keyout", str(key), "-out", str(cert)]
    subprocess.run(["openssl", "req", *kind, *subject, *files], check=True, capture_output=True)
    return cert, key
