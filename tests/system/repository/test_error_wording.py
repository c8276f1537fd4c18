"""Messages are capitalized sentences, and can be reworded because no code depends on their text."""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

import pyesdb
from tests.support.programs import library

pytestmark = pytest.mark.slow

PACKAGE = Path(pyesdb.__file__).parent
TEXT = r"(?:str\((?:error|failure|problem|shown)\)|\w+\.(?:reason|problem|failure|message)\b)"
MATCHING = re.compile(
    rf"{TEXT}\.(?:\w*with|r?partition|r?split|remove\w+|replace|r?find)\("
    rf"|[\"A-Z] (?:not )?in {TEXT}|\.(?:search|match|fullmatch|sub)\(.*{TEXT}"
)
READ_OTHER_LIBRARIES = {
    "api/handler_outage.py": "confluent-kafka",
    "types/codecs.py": "msgspec",
    "model/import_errors.py": "any optional library",
    "model/formats/json_text.py": "msgspec",
    "server/http/decoding.py": "msgspec",
    "transfer/csv_and_json.py": "msgspec and csv",
    "projections/drivers/sqlite.py": "sqlite3",
    "projections/read_models/marker.py": "SQLite",
    "engine/shipping/cloud_errors.py": "obstore",
    "transfer/kurrent/source.py": "KurrentDB's client",
}
REPORTERS = re.compile(
    r"logger\.(debug|info|warning|error|exception)|warnings\.warn|click\.(UsageError|BadParameter)"
)
LOWERCASE_WORD = re.compile(r"[a-z]+[ ,:']")
KEEPS_ITS_CASE = re.compile(
    r"\w+ (must|takes) |(pyesdb|systemd|data|decide|exclusive|payload)\b"  # arguments and programs
    r"|malformed $"  # released clients parse this error of wire/codec.py
)


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return {str(p.relative_to(PACKAGE)): p.read_text("utf-8") for p in PACKAGE.rglob("*.py")}


def test_only_error_messages_of_other_libraries_are_parsed(sources: dict[str, str]) -> None:
    parsing = {name for name, source in sources.items() if MATCHING.search(source)}
    assert parsing == set(READ_OTHER_LIBRARIES)


def test_each_term_in_a_translation_table_is_used_by_an_error(sources: dict[str, str]) -> None:
    library("google.protobuf")
    library("mcp")
    names = {repr(value) for value in (None, *pyesdb.StreamState)}
    for source in sources.values():
        for node in ast.walk(ast.parse(source if re.search(r"(advice|named)\(", source) else "")):
            match node:
                case ast.Call(ast.Name("advice"), [_, ast.Constant(str(name))]) | ast.Call(
                    ast.Name("named"), [ast.Constant(str(name)), _]
                ):
                    names.add(name)
                case _:
                    pass
    for module in (
        "server.http.problems",
        "server.kurrent.status",
        "cli.failures",
        "cli.mcp_server",
    ):
        assert set(import_module(f"pyesdb.{module}").TERMS) <= names


def beginnings(message: ast.expr) -> list[str]:
    """Return the literal texts with which a message may begin."""
    match message:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr([first, *_]) | ast.BinOp(first):
            return beginnings(first)
        case ast.IfExp(_, first, second):
            return beginnings(first) + beginnings(second)
        case _:
            return []


def test_messages_begin_with_a_capital_letter(sources: dict[str, str]) -> None:
    errors = {
        name
        for module in ("model.errors", "projections.errors", "transfer.errors")
        for name, value in vars(import_module(f"pyesdb.{module}")).items()
        if isinstance(value, type) and issubclass(value, pyesdb.PyesdbError)
    }
    messages = [
        (f"{name}:{node.lineno}", text)
        for name, source in sources.items()
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and node.args
        for text in beginnings(node.args[0])
        if REPORTERS.fullmatch(callee := ast.unparse(node.func)) or callee.split(".")[-1] in errors
    ]
    assert len(messages) > 500
    assert [
        f"{place}: {text}"
        for place, text in messages
        if LOWERCASE_WORD.match(text) and not KEEPS_ITS_CASE.match(text)
    ] == []
