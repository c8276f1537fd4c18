"""`make mutants SINCE=...` finds the mutants whose function, test or table has changed."""

import subprocess
from pathlib import Path

import pytest

from tests.mutants.changed import select_changed
from tests.mutants.mutant import Change, Mutant, MutantError

pytestmark = pytest.mark.slow

FILES = {
    "src/p/code.py": "def a(): return 1\ndef b(): return 2\ndef other(): return 3\n",
    "src/p/code.sql": "-- name: c\nSELECT 4;\n",
    "tests/shop/test_code.py": "def test_a(): assert 5\ndef test_b(): assert 6\n",
    "tests/mutants/packages/p.toml": "[a]\nwhy = '7'\ncatches = ['8']\n[b]\ncatches = ['9']\n",
}
MUTANTS = [
    Mutant(name, "", [f"tests/shop/test_code.py::test_{name}[x]"], [Change(name, "", "")], None)
    for name in "abc"
]


def commit(root: Path) -> None:
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=no"]
    for command in ("init", "add .", "commit -m change"):
        subprocess.run([*git, *command.split()], cwd=root, check=True, capture_output=True)


def edit(root: Path, digit: int) -> None:
    for file in FILES:
        (root / file).write_text((root / file).read_text().replace(str(digit), "0"))


def names(mutants: list[Mutant]) -> str:
    return "".join(mutant.name for mutant in mutants)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for file, text in FILES.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    commit(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("digit", "selected"), [(1, "a"), (3, ""), (4, "c"), (6, "b"), (7, ""), (8, "a")]
)
def test_a_change_selects_only_its_mutant(root: Path, digit: int, selected: str) -> None:
    edit(root, digit)
    assert names(select_changed(MUTANTS, root, "HEAD")) == selected
    commit(root)
    assert names(select_changed(MUTANTS, root, "HEAD~")) == selected


def test_a_new_mutant_is_selected_and_moved_code_is_not(root: Path) -> None:
    (root / "src/p/code.py").rename(root / "src/p/moved.py")
    (root / "tests/mutants/packages/q.toml").write_text("[c]\ncatches = []")
    assert names(select_changed(MUTANTS, root, "HEAD")) == "c"


def test_an_unknown_commit_is_an_error(root: Path) -> None:
    with pytest.raises(MutantError, match="no-such-commit"):
        select_changed(MUTANTS, root, "no-such-commit")
