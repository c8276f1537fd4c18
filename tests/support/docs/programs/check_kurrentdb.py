"""Runs the page with a server that its first command starts. That server is also the source."""

import importlib
import os
import subprocess
import sys

SERVE = "serve --data shop-data --port 0 --kurrent --insecure"

with subprocess.Popen(
    [sys.executable, "-m", "pyesdb.cli", *SERVE.split()], stdout=subprocess.PIPE, text=True
) as server:
    try:
        assert server.stdout is not None
        port = int(server.stdout.readline().rpartition(":")[2])
        os.environ["KURRENTDB_URL"] = f"kurrentdb://127.0.0.1:{port}?tls=false"
        assert importlib.import_module("shop").done.events == 2
    finally:
        server.terminate()
