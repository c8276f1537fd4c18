"""Runs the command line in another process."""

import subprocess
import sys


def run(*words: str) -> int:
    command = [sys.executable, "-m", "pyesdb.cli", *words]
    return subprocess.run(command, check=False, capture_output=True).returncode
