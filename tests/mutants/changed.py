"""Selects the mutants whose function, test or own table has changed, from the Git history.

Definitions are compared by name and text, so moving one to another file is not a change.
"""

import subprocess
import tomllib
from contextlib import suppress
from pathlib import Path

from tests.mutants.mutant import Mutant, MutantError, find_definitions

PATHS = "src/*.py", "src/*.sql", "tests/*/test_*.py", "tests/mutants/*.toml"


def select_changed(mutants: list[Mutant], root: Path, commit: str) -> list[Mutant]:
    """The mutants that differ between a commit and the working tree."""
    files = _git(root, "diff", "--name-only", "--no-renames", commit, "--", *PATHS).splitlines()
    files += _git(root, "ls-files", "--others", "--exclude-standard", "--", *PATHS).splitlines()
    names = {name for name, _ in _read_parts(root, None, files) - _read_parts(root, commit, files)}
    return [mutant for mutant in mutants if names & _list_parts(mutant)]


def _list_parts(mutant: Mutant) -> set[str]:
    tests = {test.partition("::")[2].partition("[")[0] for test in mutant.catches}
    return {f"[{mutant.name}]", *tests, *(change.function for change in mutant.changes)}


def _read_parts(root: Path, commit: str | None, files: list[str]) -> set[tuple[str, str]]:
    """The name and text of each definition, test and mutant in these files."""
    parts: set[tuple[str, str]] = set()
    for file in files:
        # A file that is missing or invalid in this commit has no parts.
        with suppress(MutantError, FileNotFoundError, SyntaxError, tomllib.TOMLDecodeError):
            text = (
                _git(root, "show", f"{commit}:{file}")
                if commit
                else (root / file).read_text("utf-8")
            )
            if file.endswith(".toml"):
                tables = tomllib.loads(text)
                if "why" in tables:  # in older commits, each mutant has its own file
                    tables = {Path(file).stem: tables}
                parts |= {
                    (f"[{name}]", repr([table.get("catches"), table.get("change")]))
                    for name, table in tables.items()
                }
                continue
            parts |= {
                (name, text[place.start : place.end].strip())
                for name, place in find_definitions(file, text)
                if file.startswith("src/") or name.startswith("test_")
            }
    return parts


def _git(root: Path, *arguments: str) -> str:
    git = subprocess.run(
        ["git", *arguments], cwd=root, capture_output=True, encoding="utf-8", check=False
    )
    if git.returncode:
        raise MutantError(f"Cannot read the Git history: {git.stderr.strip()}")
    return git.stdout
