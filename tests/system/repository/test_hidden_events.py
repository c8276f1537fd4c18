"""Internal reads must not depend on the default for hidden events, which is meant for users."""

import ast
from pathlib import Path

import pyesdb

SOURCE = Path(pyesdb.__file__).parent
READERS = (
    "api",
    "eventsourcing",
    "operations",
    "projections",
    "server/kurrent",
    "transfer",
    "worker",
)
OF_KURRENTDB = SOURCE / "transfer/kurrent/source.py"


def find_default_reads(path: Path) -> list[str]:
    calls = [n for n in ast.walk(ast.parse(path.read_bytes())) if isinstance(n, ast.Call)]
    return [
        f"{path.relative_to(SOURCE)}:{call.lineno}"
        for call in calls
        if isinstance(call.func, ast.Attribute)
        and call.func.attr in ("read_all", "follow", "consume")
        and "origin" not in ast.unparse(call.func.value)  # `Origin` passes the argument itself
        and "hidden" not in [keyword.arg for keyword in call.keywords]
    ]


def test_each_internal_read_says_whether_it_needs_hidden_events() -> None:
    paths = {path for folder in READERS for path in (SOURCE / folder).rglob("*.py")}
    found = [place for path in paths - {OF_KURRENTDB} for place in find_default_reads(path)]
    assert found == [], "pass hidden=True or hidden=False"
