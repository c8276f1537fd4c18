"""Any error of the package can be reworded, because no code depends on its text."""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

import pyesdb

pytestmark = pytest.mark.slow

PACKAGE = Path(pyesdb.__file__).parent
TEXT = r"(?:str\((?:error|failure|problem|shown)\)|\w+\.(?:reason|problem|failure|message)\b)"
MATCHING = re.compile(
    rf"{TEXT}\.(?:\w*with|r?partition|r?split|remove\w+|replace|r?find)\("
    rf"|[\"A-Z] (?:not )?in {TEXT}|\.(?:search|match|fullmatch|sub)\(.*{TEXT}"
)
READ_OTHER_LIBRARIES = {
    "types/codecs.py": "msgspec",
    "model/json_text.py": "msgspec",
    "server/http/decoding.py": "msgspec",
    "transfer/csv_and_json.py": "msgspec and csv",
    "projections/sqlite.py": "sqlite3",
    "transfer/kurrent/source.py": "KurrentDB's client",
}


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return {str(p.relative_to(PACKAGE)): p.read_text("utf-8") for p in PACKAGE.rglob("*.py")}


def test_only_the_errors_of_other_libraries_are_parsed(sources: dict[str, str]) -> None:
    parsing = {name for name, source in sources.items() if MATCHING.search(source)}
    assert parsing == set(READ_OTHER_LIBRARIES)


def test_each_term_of_an_interface_is_in_use(sources: dict[str, str]) -> None:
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
