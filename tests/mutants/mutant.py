"""What a mutant is: a place in the package, and what to write there instead.

The folder `packages` has one file for each package of the source, or for each part of `engine`,
`server` and `cluster`. A file has a table for each mutant:

    [answer-before-commit]
    why = "The callers are answered before COMMIT."
    catches = ["tests/engine/machine/test_applier.py::test_a_commit_that_fails"]
    [[answer-before-commit.change]]
    function = "Applier._commit"
    fragment = '''connection.execute("COMMIT")'''
    replacement = '''self._settle(entry, outcomes); connection.execute("COMMIT")'''

`function` is the qualified name of a function, a class, or a constant of a module or class, in
whichever file it stands, so that code may move between files; or the name of an SQL statement. The
fragment stands exactly once in everything of that name. Its lines, and those of the replacement,
are indented as if the definition began at column 0. `needs = "encryption"` keeps a mutant for
`run.py --encryption`. `hangs = true` declares that the mutant blocks its test forever; only then
does the test's timeout count as catching it.
"""

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

FOLDER = Path(__file__).parent / "packages"
SRC = Path(__file__).parents[2] / "src"

KEYS = {"why": str, "catches": list, "change": list}
CHANGE_KEYS = {"function", "fragment", "replacement"}


class MutantError(Exception):
    """A mutant cannot be made as its table says."""


class Change(NamedTuple):
    """One fragment of the package and what takes its place."""

    function: str
    fragment: str
    replacement: str


@dataclass
class Mutant:
    """Changes that break the package, and the tests that must notice."""

    name: str
    why: str
    catches: list[str]
    changes: list[Change]
    needs: str | None
    hangs: bool = False

    def sources(self) -> dict[str, str]:
        """The changed files: path below src, and text."""
        edits = [located(change) for change in self.changes]
        for file, start, end, indent in {edit.definition for edit in edits}:
            if file.endswith(".py"):  # parsing the whole file would take much longer
                try:
                    ast.parse(("if True:\n" if indent else "") + _edited(file, start, end, edits))
                except SyntaxError as error:
                    raise MutantError(f"the changed {file} is no Python: {error}") from error
        files = {edit.definition.file for edit in edits}
        return {file: _edited(file, 0, len(texts()[file]), edits) for file in files}


def _edited(file: str, start: int, end: int, edits: list[Edit]) -> str:
    """A part of a file, with the edits that begin in it."""
    text, parts = texts()[file], []
    inside = [edit for edit in edits if edit.definition.file == file and start <= edit.start < end]
    for edit in sorted(inside, key=lambda edit: edit.start):
        if edit.start < start:
            raise MutantError(f"two changes overlap in {file}")
        parts += text[start : edit.start], edit.replacement
        start = edit.end
    return "".join(parts) + text[start:end]


def load(folder: Path = FOLDER) -> list[Mutant]:
    """Reads the mutants of all files, in the order of their names."""
    mutants: dict[str, Mutant] = {}
    for file in sorted(folder.glob("*.toml")):
        try:
            tables = tomllib.loads(file.read_text("utf-8"))
        except tomllib.TOMLDecodeError as error:
            raise MutantError(f"{file.name}: {error}") from error
        for name, table in tables.items():
            if name in mutants:
                raise MutantError(f"{file.name}: another file has the mutant {name}")
            mutants[name] = _to_mutant(name, table)
    return [mutants[name] for name in sorted(mutants)]


def _to_mutant(name: str, table: Any) -> Mutant:
    if not isinstance(table, dict):
        raise MutantError(f"`{name}` must be inside a mutant's table")
    needs = table.pop("needs", None)
    hangs = table.pop("hangs", False)
    if not isinstance(hangs, bool):
        raise MutantError(f"{name}: `hangs` must be true or false")
    if {key: type(value) for key, value in table.items()} != KEYS or not table["catches"]:
        raise MutantError(f"{name}: it needs `why`, `catches` and a change, nothing else")
    if needs not in {None, "encryption"}:
        raise MutantError(f"{name}: `needs` can only be `encryption`")
    for change in table["change"]:
        if set(change) != CHANGE_KEYS:
            raise MutantError(f"{name}: a change has {', '.join(sorted(CHANGE_KEYS))}")
    changes = [Change(**change) for change in table["change"]]
    return Mutant(name, table["why"], table["catches"], changes, needs, hangs)


class Edit(NamedTuple):
    """Where a fragment begins and ends in the file of its definition, and its replacement."""

    definition: Definition
    start: int
    end: int
    replacement: str


def located(change: Change) -> Edit:
    """Finds the only place of a change's fragment."""
    function, fragment, replacement = change
    if function not in definitions():
        raise MutantError(f"nothing in src is named {function}")
    if not fragment:
        raise MutantError(f"an empty fragment for {function}")
    if fragment == replacement:
        raise MutantError(f"the change of {function} changes nothing")
    found = []
    for definition in definitions()[function]:
        file, start, end, indent = definition
        wanted = _indented(fragment, indent)
        at = texts()[file].find(wanted, start, end)
        while at >= 0:
            found.append(Edit(definition, at, at + len(wanted), _indented(replacement, indent)))
            at = texts()[file].find(wanted, at + 1, end)
    if len(found) != 1:
        raise MutantError(f"{function} has the fragment {len(found)} times, not once: {fragment!r}")
    return found[0]


def _indented(text: str, indent: str) -> str:
    """The text as it stands in a definition that is indented; its first line begins anywhere."""
    return re.sub(r"\n(?=[^\n])", "\n" + indent, text)


@cache
def texts() -> dict[str, str]:
    """Every source file of the package, by its path below src."""
    files = [path for ending in ("py", "sql") for path in sorted(SRC.rglob(f"*.{ending}"))]
    return {path.relative_to(SRC).as_posix(): path.read_text("utf-8") for path in files}


class Definition(NamedTuple):
    """Where something with a name stands."""

    file: str
    start: int
    end: int
    indent: str


@cache
def definitions() -> dict[str, list[Definition]]:
    """Everything that a change can name; overloads and namesakes are several of one name."""
    by_name: dict[str, list[Definition]] = defaultdict(list)
    for file, text in texts().items():
        for name, definition in find_definitions(file, text):
            by_name[name].append(definition)
    return dict(by_name)


def find_definitions(file: str, text: str) -> Iterator[tuple[str, Definition]]:
    """The names and places of the definitions in a Python or SQL file."""
    if file.endswith(".sql"):
        starts = [*re.finditer(r"^-- name: (\w+)$", text, re.MULTILINE)]
        ends = [*(match.start() for match in starts), len(text)][1:]
        for match, end in zip(starts, ends, strict=True):
            yield match[1], Definition(file, match.start(), end, "")
        return
    lines = [0, *(match.end() for match in re.finditer("\n", text)), len(text)]
    for name, node in _named(ast.parse(text), ""):
        first = min([node.lineno, *(each.lineno for each in _decorators(node))])
        start, end = lines[first - 1], lines[node.end_lineno or first]
        yield name, Definition(file, start, end, text[start:end][: node.col_offset])


def _decorators(node: ast.stmt) -> list[ast.expr]:
    return getattr(node, "decorator_list", [])


def _named(block: ast.AST, prefix: str) -> Iterator[tuple[str, ast.stmt]]:
    """The definitions in a module or class, those under its `if` and `try` as well."""
    for node in ast.iter_child_nodes(block):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield prefix + name, node
            case ast.ClassDef(name=name):
                yield prefix + name, node
                yield from _named(node, f"{prefix}{name}.")
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield prefix + name, node
            case ast.stmt() | ast.excepthandler():
                yield from _named(node, prefix)
            case _:
                pass
