"""The source of an earlier commit, for processes that run beside the working tree's."""

import subprocess
import tarfile
import tempfile
from pathlib import Path

from benchmarks.measuring.sides import Missing

ROOT = Path(__file__).resolve().parents[2]
CURRENT = ROOT / "src"
LATEST = "cfd47bee1"
"""The commit of the latest release."""


def extract(commit: str, folder: Path) -> Path:
    """Extract the source of a commit, and return the folder for PYTHONPATH. Raises Missing."""
    command = ["git", "archive", "--end-of-options", commit, "src"]
    with tempfile.TemporaryFile() as file:  # in memory, it would raise the peak of one side
        done = subprocess.run(command, cwd=ROOT, stdout=file, stderr=subprocess.PIPE, check=False)
        if done.returncode:
            raise Missing(f"Cannot read commit {commit!r}: {done.stderr.decode().strip()}")
        file.seek(0)
        with tarfile.open(fileobj=file) as archive:
            archive.extractall(folder, filter="data")
    return folder / "src"
