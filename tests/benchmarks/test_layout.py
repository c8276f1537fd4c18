"""The imports of the benchmarks point one way, and each module that a string names exists."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from benchmarks.measuring.releases import ROOT
from benchmarks.rows import ROWS, import_row

LAYERS = ["measuring", "contestants", "rows", "reporting"]
"""Each imports only the earlier ones. The commands come last."""


def name_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


MODULES = {name_of(path): path for path in sorted((ROOT / "benchmarks").rglob("*.py"))}


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    """The modules of the benchmarks that each one imports, also inside a function."""
    return {name: imported_by(path) & MODULES.keys() for name, path in MODULES.items()}


def imported_by(path: Path) -> set[str]:
    names = set[str]()
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            members = {f"{node.module}.{alias.name}" for alias in node.names}
            names |= {name if name in MODULES else str(node.module) for name in members}
    return names


def layer_of(module: str) -> int:
    folder = module.removeprefix("benchmarks.").partition(".")[0]
    return LAYERS.index(folder) if folder in LAYERS else len(LAYERS)


def test_no_modules_import_each_other(imports: dict[str, set[str]]) -> None:
    assert set(TopologicalSorter(imports).static_order()) == MODULES.keys()  # or CycleError


def test_no_folders_import_each_other(imports: dict[str, set[str]]) -> None:
    folders = TopologicalSorter[Path]()
    for module, imported in imports.items():
        own = MODULES[module].parent
        others = {MODULES[name].parent for name in imported} - {own}
        folders.add(own, *(folder for folder in others if folder.parent != own))
    folders.prepare()  # raises CycleError


def test_a_layer_imports_no_later_layer(imports: dict[str, set[str]]) -> None:
    pairs = [(module, name) for module, imported in imports.items() for name in imported]
    assert [(module, name) for module, name in pairs if layer_of(name) > layer_of(module)] == []


def test_every_module_that_is_started_or_documented_by_name_exists() -> None:
    files = [*MODULES.values(), *ROOT.glob("benchmarks/*.md"), *ROOT.glob("docs/**/*.md")]
    by_name = re.compile(r"""(?:["`]|-m )(benchmarks(?:\.\w+)+)""")
    named = {name for path in files for name in by_name.findall(path.read_text("utf-8"))}
    assert {"benchmarks.against", "benchmarks.against.side"} < named
    assert named - MODULES.keys() - {"benchmarks.md"} == set()


def test_every_row_is_in_the_folder_that_the_list_names() -> None:
    assert [row for row in ROWS if not callable(import_row(row).run)] == []
