"""The manual as HTML, for the tests that read it."""

import fcntl
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from uuid import uuid4

from tests.support.docs.examples import ROOT


def run_sphinx(source: Path, output: Path) -> str:
    """Build HTML, and return the warnings."""
    command = [sys.executable, "-m", "sphinx", "-q", "-b", "html", source, output]
    return subprocess.run(command, check=True, capture_output=True, text=True).stderr


@cache
def built_manual() -> Path:
    """The folder of the HTML. `make docs` has just built it, so Sphinx has little to do."""
    output = ROOT / "build" / "docs"
    output.mkdir(parents=True, exist_ok=True)
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID") or uuid4().hex
    # The first worker of a parallel run builds it. A second build would rewrite what others read.
    with (last_run := output.with_suffix(".run")).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if last_run.read_text() != run:
            run_sphinx(ROOT / "docs", output)
            last_run.write_text(run)
    return output
