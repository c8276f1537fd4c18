"""A worker that crashes costs its own test alone, and the run comes to its end."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import FEW_PLUGINS

CRASHES = """
import os, pytest

@pytest.mark.parametrize("number", range(40))
def test_one(number):
    if number in (20, 38, 39):
        os._exit(1)
"""


@pytest.mark.slow
def test_a_run_ends_though_workers_crash_near_its_end(tmp_path: Path) -> None:
    file = tmp_path / "test_crashes.py"
    file.write_text(CRASHES)
    options = "-q -p no:cacheprovider -p tests.support.compiling -c /dev/null -n 2 --dist worksteal"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options.split(), "--rootdir", str(tmp_path), str(file)],
        cwd=Path(__file__).parents[3],
        env=os.environ | FEW_PLUGINS,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.stdout.splitlines()[-1].startswith("3 failed, 37 passed"), done.stdout[-2000:]
