"""Runs the installed `pyesdb.exe`, and Python programs, as a user of Windows does."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PYESDB = sys.executable, "-m", "pyesdb.cli"
"""Without the launcher, so that killing this process ends the command."""


def run(*words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(words, input=stdin, capture_output=True, timeout=600, check=False)


def output_of(*words: str, stdin: bytes = b"") -> str:
    """The output of a command that must succeed."""
    ended = run(*words, stdin=stdin)
    assert ended.returncode == 0, ended.stderr.decode(errors="replace")
    return ended.stdout.decode()


def python(code: str, *arguments: str) -> tuple[str, ...]:
    return sys.executable, "-W", "error", "-c", code, *arguments


@contextmanager
def running(*words: str) -> Iterator[subprocess.Popen[str]]:
    """Start a process, and kill it at the end of the block."""
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, encoding="utf-8") as process:
        try:
            yield process
        finally:
            process.kill()


def last_word(process: subprocess.Popen[str]) -> str:
    """The last word of the next line that a process prints."""
    assert process.stdout is not None
    return process.stdout.readline().split()[-1]


def signalled(name: str, *words: str) -> tuple[str, ...]:
    """A command of `pyesdb` that receives a signal once `stop` is called.

    Ctrl-C needs a console, which the tests lack. Windows, too, raises it on a new thread.
    """
    code = f"""
import os, signal, sys, threading, time
from pyesdb.cli import main

def press():
    while not os.path.exists("stop"):
        time.sleep(0.02)
    signal.raise_signal(signal.{name})

signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=press, daemon=True).start()
main(sys.argv[1:])
"""
    return python(code, *words)


def stop(process: subprocess.Popen[str]) -> int:
    """Send the signal of a `signalled` command, and return its exit code."""
    Path("stop").touch()
    process.communicate(timeout=100)
    return process.returncode
