"""Files and options that a release has imported give the same events, and its imports resume."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb.transfer import import_events, import_tenants
from tests.support.versions.fixtures import BEFORE_THIS_FORMAT, LATEST, Start, rare

pytestmark = pytest.mark.slow

TIME = "2021-03-04T12:00:00Z"
COLUMNS = {"stream": "key", "data": "doc", "position": "n"}
FILES: dict[str, tuple[str, str, dict[str, Any]]] = {
    "equal rows": ("position,stream,type,time\n", f"{{n}},s,T,{TIME}\n", {}),
    "message-db": (
        "global_position,position,stream_name,type,data,id,time\n",
        f"{{n}},{{n}},s,T,{{n}},{{id}},{TIME}\n",
        {},
    ),
    "strings": ("", '{{"position":{n},"stream":"s","type":"T","data":"[{n}]"}}\n', {}),
    "backslashes": ("stream\ttype\tdata\n", "s\tApp\\Event\t{n}\n", {}),
    "columns": (
        "n,key,type,doc,x\n",
        "{n},s,T,{n},1\n",
        {"columns": COLUMNS, "ignore_columns": ["x"]},
    ),
    "tenants": ("n,key,type,doc,t\n", "{n},s,T,{n},a\n", {"columns": COLUMNS, "store_by": "t"}),
}
EVENTS = (
    "[(e.stream, str(e.id), e.type, e.data, dict(e.metadata)) for e in db.store('a').read_all()]"
)


def write(file: Path, name: str, first: int, last: int) -> None:
    header, row, _ = FILES[name]
    rows = (row.format(n=n, id=UUID(int=n)) for n in range(first, last + 1))
    file.write_text(header + "".join(rows), "utf-8")


def load(db: pyesdb.Database, file: Path, options: dict[str, Any]) -> tuple[int, tuple[str, ...]]:
    if "store_by" in options:
        result = import_tenants(db, file, **options)
    else:
        result = import_events(db.store("a"), file, **options)
    return result.events, result.warnings


@pytest.mark.parametrize("release", [LATEST, rare(BEFORE_THIS_FORMAT)])
def test_an_unfinished_import_ends_with_the_events_of_the_release(
    start: Start, tmp_path: Path, release: str
) -> None:
    older = start(release)
    older("from pyesdb import transfer")
    older("stop = lambda *_: db.store('a').read_all().head and 1 / 0")
    for name, (*_, options) in FILES.items():
        if options and release != LATEST:
            continue
        write(file := tmp_path / "dump", name, 1, 9)
        target = "import_tenants(db" if "store_by" in options else "import_events(db.store('a')"
        call = f"transfer.{target}, {str(file)!r}, batch=4, **{options!r}"
        older("db = pyesdb.open(':memory:'); db.create_store('a')")
        older(f"result = {call})")
        expected = older(EVENTS)
        older("db.close()")
        older(f"db = pyesdb.open({str(tmp_path / name)!r}, durability='os'); db.create_store('a')")
        older(f"try: {call}, on_progress=stop)\nexcept ZeroDivisionError: db.close()")
        with pyesdb.open(tmp_path / name) as db:
            assert load(db, file, options) == (5, ()), name
            assert eval(EVENTS, {"db": db}) == expected, name


def test_a_later_dump_continues_an_import_of_the_release(start: Start, tmp_path: Path) -> None:
    write(file := tmp_path / "dump", "message-db", 1, 9)
    older = start(LATEST)
    older("from pyesdb.transfer import import_events")
    older(f"db = pyesdb.open({str(tmp_path / 'data')!r}, durability='os')")
    older(f"result = import_events(db.create_store('a'), {str(file)!r}); db.close()")
    write(file, "message-db", 9, 12)
    with pyesdb.open(tmp_path / "data") as db:
        assert load(db, file, {}) == (3, ())
