"""Copies code from the examples into the manual, so that the pages show it without a build.

A comment before a code block names a file, and optionally a part of it:

    <!-- excerpt: examples/booking/web.py name=book -->
    <!-- excerpt: examples/booking/worker.py from="worker = Worker" before="# -- task" -->

`name` is a function or a class. `from` and `before` are texts in the first line, and in the line
after the last. Python excerpts have the fence `py`, because the tests run every `python` block.
"""

import ast
import re
import shlex
from pathlib import Path

EXCERPT = re.compile(r"^(<!-- excerpt: ([^\n]*) -->\n```\w+\n).*?^```$", re.MULTILINE | re.DOTALL)


def _find_definition(source: str, name: str) -> slice:
    for node in ast.parse(source).body:
        kinds = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
        if isinstance(node, kinds) and node.name == name:
            first = min(part.lineno for part in (node, *node.decorator_list))
            return slice(first - 1, node.end_lineno)
    raise LookupError(f"The file does not define {name!r}.")


def _find_line(lines: list[str], text: str) -> int:
    for number, line in enumerate(lines):
        if text in line:
            return number
    raise LookupError(f"No line contains {text!r}.")


def read_excerpt(root: Path, description: str) -> str:
    """Return the code that a comment describes. Raises LookupError."""
    path, *options = shlex.split(description)
    lines = (root / path).read_text("utf-8").splitlines()
    try:
        for option in options:
            match option.split("=", 1):
                case ["name", name]:
                    lines = lines[_find_definition("\n".join(lines), name)]
                case ["from", text]:
                    lines = lines[_find_line(lines, text) :]
                case ["before", text]:
                    lines = lines[: _find_line(lines, text)]
                case _:
                    raise LookupError(f"Unknown option {option!r}.")
    except LookupError as error:
        error.add_note(f"The excerpt is: {description}")
        raise
    return "\n".join(lines).rstrip()


def pages(root: Path) -> dict[str, str]:
    """Return the current text of each page that has excerpts, by its path."""
    texts: dict[str, str] = {}
    for page in sorted((root / "docs").rglob("*.md")):
        text, count = EXCERPT.subn(
            lambda block: f"{block[1]}{read_excerpt(root, block[2])}\n```", page.read_text("utf-8")
        )
        if count:
            texts[page.relative_to(root).as_posix()] = text
    return texts
