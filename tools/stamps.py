"""Runs a part of a check, unless a stamp says that it has passed on the same tree.

The tree is each file that Git tracks or does not ignore, as it is on disk. So a commit keeps the
stamps. Run this with the Python of the part's environment, in the root of the repository:

    .venv/bin/python tools/stamps.py -- .venv/bin/ruff check .

tests/support/passed.py uses the same stamps for single tests.
"""

import argparse
import hashlib
import json
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import sysconfig
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

FOLDER = Path("build", "stamps")
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM
VARIABLES = re.compile(r"(PYTHON|PYTEST_(ADDOPTS|PLUGINS)|PYESDB_|HYPOTHESIS_).*")
"""The environment variables that change what a part does."""


class File(NamedTuple):
    """The state of a file. Its time reveals an edit that was undone while a part ran."""

    digest: str
    is_executable: bool
    modified_ns: int


type Tree = dict[str, File]


def read_tree(root: Path, ignored: Sequence[str]) -> Tree | None:
    """Return the files by their paths, or None if Git cannot list them."""
    if not (root / ".git").exists():  # a source archive may be inside another repository
        return None
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", "."]
    command += [f":(exclude,glob){pattern}" for pattern in ignored]
    try:
        listing = subprocess.check_output(command, cwd=root)
    except OSError, subprocess.CalledProcessError:
        return None
    tree: Tree = {}
    for name in sorted(os.fsdecode(listing).split("\0")[:-1]):
        try:
            tree[name] = read_file(root / name)
        except FileNotFoundError, NotADirectoryError:
            continue  # deleted, but still in Git's index
        except OSError as error:  # such as a nested repository, whose files Git does not list
            print(f"Stamps are not used, because a file cannot be read: {error}", flush=True)
            return None
    return tree


def read_file(path: Path) -> File:
    """Read the time before the content, so that no edit can hide between the two."""
    status = path.stat()
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    return File(digest, bool(status.st_mode & stat.S_IXUSR), status.st_mtime_ns)


def describe_environment() -> list[object]:
    """Return what a result depends on, besides the tree, the command and the libraries."""
    name = Path(sys.prefix).name.removesuffix("-test")  # .venv-test is .venv with fewer libraries
    variables = sorted(item for item in os.environ.items() if VARIABLES.fullmatch(item[0]))
    return [sys.version, name, variables, os.geteuid()]  # some tests need root


def list_libraries() -> set[str]:
    """Return the names and versions of what is installed."""
    return {path.stem for path in Path(sysconfig.get_path("purelib")).glob("*.dist-info")}


class Stamps:
    """What has passed with these options, on the tree as it is now, in this environment.

    A stamp holds until one of its libraries is removed or has another version. An added library
    does not end it, because the larger checks add libraries to the environment of the smaller ones.
    """

    def __init__(self, root: Path, options: Sequence[str], ignored: Sequence[str] = ()) -> None:
        self._root = root
        self._ignored = ignored
        self._libraries = list_libraries()
        self._tree = read_tree(root, ignored)
        files = [
            (name, file.digest, file.is_executable) for name, file in (self._tree or {}).items()
        ]
        key = json.dumps([files, describe_environment(), options])
        self._folder = root / FOLDER / hashlib.sha256(key.encode()).hexdigest()

    def read_passed(self) -> set[str]:
        """Return the names of all that has passed."""
        passed: set[str] = set()
        for path in self._folder.glob("*.json"):
            stamp = json.loads(path.read_bytes())
            if self._libraries.issuperset(stamp["libraries"]):
                passed.update(stamp["passed"])
        return passed

    def clear(self) -> None:
        """Remove these stamps."""
        for path in self._folder.glob("*.json"):
            path.unlink()

    def add(self, passed: Iterable[str]) -> None:
        """Write a stamp, unless the tree has changed since this object was created."""
        if self._tree is None:
            return
        tree = read_tree(self._root, self._ignored) or {}
        if changes := tree.items() ^ self._tree.items():
            name, _ = min(changes)
            print(f"\nThis run leaves no stamp, because {name} has changed meanwhile.", flush=True)
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        staging = self._folder / uuid4().hex
        stamp = {"libraries": sorted(self._libraries), "passed": sorted(passed)}
        staging.write_text(json.dumps(stamp), "utf-8")
        staging.rename(staging.with_suffix(".json"))


def run(command: Sequence[str]) -> int:
    """Return a command's exit code. After a signal, wait until it has cleaned up, and exit."""
    signals: list[int] = []
    process: subprocess.Popen[bytes] | None = None

    def on_signal(number: int, _: object) -> None:
        signals.append(number)
        if process and number == signal.SIGTERM:  # Ctrl-C reaches the command by itself
            process.terminate()

    previous = {number: signal.signal(number, on_signal) for number in STOP_SIGNALS}
    process = subprocess.Popen(command)
    code = process.wait()
    for number, handler in previous.items():
        signal.signal(number, handler)
    if signals:
        raise SystemExit(128 + signals[0])
    return code if code >= 0 else 128 - code


def run_part(command: Sequence[str], ignored: Sequence[str], label: str) -> int:
    """Run a command unless it has a stamp, and return its exit code."""
    stamps = Stamps(Path.cwd(), ["part", *command], ignored)
    if stamps.read_passed():
        print(f"Skipped, because it has passed on this tree: {label}", flush=True)
        return 0
    code = run(command)
    if code == 0:
        stamps.add([shlex.join(command)])
    return code


def main() -> int:
    """Run the part, or all of its slices. Return the exit code of the last failure."""
    parser = argparse.ArgumentParser(
        description="Run a command, unless it has passed on this tree."
    )
    parser.add_argument(
        "--ignore", action="append", default=[], help="a glob of files that the command never reads"
    )
    parser.add_argument(
        "--slices", type=int, default=1, help="split a run of pytest into so many parts"
    )
    parser.add_argument("command", nargs="+")
    arguments = parser.parse_args()
    if arguments.slices < 1:
        parser.error("--slices must be at least 1")
    if arguments.slices == 1:
        label = textwrap.shorten(shlex.join(arguments.command), 54, placeholder=" ...")
        return run_part(arguments.command, arguments.ignore, label)
    code = 0
    for number in range(1, arguments.slices + 1):
        option = f"--slice={number}/{arguments.slices}"
        code = run_part([*arguments.command, option], arguments.ignore, option) or code
    return code


if __name__ == "__main__":
    sys.exit(main())
