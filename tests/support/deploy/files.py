"""Reads the files in deploy/, and finds their validators."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

from tests.support.options import absent

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "deploy"
_MISSING = "is not installed; `make deploy` installs it"


def find_tool(name: str) -> str:
    """Return the path of a program that `make deploy` installs."""
    found = shutil.which(name, path=ROOT / ".venv-deploy" / "bin") or shutil.which(name)
    return found or absent("deploy", f"{name} {_MISSING}")


def run_tool(name: str, *words: str | Path, cwd: Path = ROOT) -> str:
    """Run a validator, which must succeed. Return all its output."""
    done = subprocess.run(
        [find_tool(name), *words], cwd=cwd, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def read_yaml(path: Path) -> list[Any]:
    """Return the documents of a file."""
    try:
        import yaml
    except ModuleNotFoundError:
        absent("deploy", f"PyYAML {_MISSING}")
    return list(yaml.safe_load_all(path.read_text("utf-8")))


def read_instructions() -> list[tuple[str, str]]:
    """Return each instruction of the Containerfile with its arguments."""
    text = (DEPLOY / "Containerfile").read_text("utf-8").replace("\\\n", " ")
    lines = [line.partition(" ") for line in text.splitlines() if line and line[0] != "#"]
    return [(name, arguments) for name, _, arguments in lines]
