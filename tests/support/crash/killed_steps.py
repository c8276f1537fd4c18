"""Runs an operation in a process that is killed between two steps."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.stress.tools import environment

ROOT = Path(__file__).parents[3]


@contextmanager
def dying(directory: Path, operation: str, places: list[str]) -> Iterator[Any]:
    """Another process that dies at each of the places, one after the other."""
    env = environment()
    env["PYTHONPATH"] += os.pathsep + str(ROOT)
    script = Path(__file__).with_name("dying.py")
    with subprocess.Popen(
        [sys.executable, str(script), str(directory), operation, *places],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=env,
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def following() -> str:
            process.stdin.write("go\n")
            process.stdin.flush()
            return process.stdout.readline().strip()

        yield following
        process.stdin.close()
        process.kill()


def disk(directory: Path) -> set[str]:
    """The directories of stores; what is half-made starts with a dot."""
    return {path.name for path in (directory / "stores").iterdir()}
