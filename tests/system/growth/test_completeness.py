"""Every query, command, job, method of a database and periodic task has a row in this folder.

This covers the periodic tasks that run in a directory or on a single server. The row of such a
task is called "task NAME".
"""

from contextlib import closing
from importlib import import_module
from inspect import getmembers, isclass, isfunction
from pathlib import Path
from pkgutil import iter_modules
from typing import get_args

import pyesdb
from pyesdb.model import calls
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import Job
from pyesdb.model.commands import Command
from pyesdb.server.app import app
from tests.support.scale.tools import node_of

WITHOUT_A_ROW = {
    q.Sql: "a child process runs the user's statement, whose cost is the user's choice",
    q.SqlWithLimits: "the same statement with other limits",
    q.WithoutHidden: "only an envelope for another query",
    "sql": "runs the user's statement in each store",
    "close": "checkpoints each open store",
}


def list_queries_and_jobs() -> set[type]:
    modules = [import_module(f"{calls.__name__}.{m.name}") for m in iter_modules(calls.__path__)]
    classes = {kind for module in modules for _, kind in getmembers(module, isclass)}
    return {kind for kind in classes if issubclass(kind, (q.Query, Job))} - {q.Query, Job}


def list_tasks() -> set[str]:
    with pyesdb.open(":memory:") as db, closing(app(db, open_to_all=True)):
        db.store().append("s", pyesdb.NewEvent("E"))
        return {f"task {name.rstrip(' 0123456789')}" for name in node_of(db).periodic_tasks._tasks}


def test_everything_has_a_row_or_a_reason() -> None:
    names = [path.stem for path in Path(__file__).parent.glob("test_*.py")]
    tables = [getattr(import_module(f"{__package__}.{name}"), "ROWS", ()) for name in names]
    covered = {kind for table in tables for row in table for kind in row.covers}
    methods = {name for name, _ in getmembers(pyesdb.Database, isfunction) if name[0] != "_"}
    required = {*list_queries_and_jobs(), *get_args(Command), *methods, *list_tasks()}
    assert required - covered == WITHOUT_A_ROW.keys()
