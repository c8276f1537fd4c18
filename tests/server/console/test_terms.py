"""The console's messages have no Python names, which its users could not act on."""

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from pyesdb.config.settings import SETTINGS
from pyesdb.model.error_text import Message, Part, advice
from pyesdb.server.console import formats

SOURCE = Path(pyesdb.__file__).parent
PARTS = ("engine", "server/calls", "server/console", "server/gateway", "model/refusals.py")
UNREACHABLE = (
    "engine/node/directory.py",  # opens a directory, before a console exists
    "engine/node/startup/",
    "engine/node/node.py",  # a read-only console refuses an action by itself
    "engine/store/reading/answers.py",  # loads a decider's state
    "engine/store/reading/sql_process.py",  # a program
    "server/console/snippets.py",  # "Copy as code"
)


def match_python_names() -> re.Pattern[str]:
    """Match the public methods and arguments. The console also shows the names of settings."""
    methods = dict(inspect.getmembers(pyesdb.Database) + inspect.getmembers(pyesdb.Store))
    methods = {name: f for name, f in methods.items() if inspect.isfunction(f) and name[0] != "_"}
    names = {
        *methods,
        *(name for f in methods.values() for name in inspect.signature(f).parameters),
    }
    compound = "|".join(name for name in names - SETTINGS.keys() if "_" in name)
    return re.compile(rf"\b({compound})\b|\b({'|'.join(methods)})\(|=(True|False|None)|config=\{{")


def list_messages(node: ast.AST, code: str = "", *, is_advice: bool = False) -> Iterator[Message]:
    """Yield the texts in a syntax tree, each with its mark. Docstrings are left out."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Call(ast.Attribute(ast.Name("logger"))):
            pass
        case ast.Call(ast.Name("advice"), [text, ast.Constant(str(mark))]):
            yield from list_messages(text, mark, is_advice=True)
        case ast.Call(ast.Name("named"), [ast.Constant(str(mark)), text]):
            yield from list_messages(text, mark)
        case ast.Constant(str(text)) if code or " " in text.strip():
            yield Message([Part(text, code, is_advice)])
        case _:
            for child in ast.iter_child_nodes(node):
                yield from list_messages(child, code, is_advice=is_advice)


@pytest.mark.slow
def test_each_python_name_in_a_message_is_marked_and_replaced() -> None:
    """Write such a name with `advice` or `named`, and give it a term in `console/terms.py`."""
    python_name, checked = match_python_names(), 0
    found: list[str] = []
    for path in SOURCE.rglob("*.py"):
        name = path.relative_to(SOURCE).as_posix()
        if name.startswith(PARTS) and not name.startswith(UNREACHABLE):
            for message in list_messages(ast.parse(path.read_text("utf-8"))):
                checked += bool(python_name.search(message))
                if python_name.search(formats.sentence(message)):
                    found.append(f"{name}: {message}")
    assert found == []
    assert checked > 10


def test_an_error_is_reworded_wherever_a_template_puts_it() -> None:
    error = pyesdb.StoreAlreadyExists("It exists" + advice(": pass exist_ok=True.", "exist_ok"))
    for render in formats.sentence, formats.bdi, formats.to_printable:
        assert "It exists: choose another id." in str(render(error))
