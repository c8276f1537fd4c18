"""Runs a user's SQL statement in a child process (`sqlite.sandbox`), and waits for its result.

SQLite cannot limit the memory of one connection, or interrupt a slow function call. A process can
be limited and killed, and it shares neither the interpreter lock nor SQLite's file locks.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from pyesdb.engine.sqlite import cipher, sandbox
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.connections import ReaderPool
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.reading.sql_process import SqlProcess, borrow_process
from pyesdb.model.calls.queries import Sql, SqlWithLimits
from pyesdb.model.error_text import named
from pyesdb.model.errors import DeadlineExceeded, InvalidSql, PyesdbError, Unavailable, error_for
from pyesdb.model.keys import Key
from pyesdb.model.sql import SqlResult, check_limits, check_statement
from pyesdb.platform.processes import OUT_OF_TIME
from pyesdb.runtime.telemetry.log import store_logger as logger


class SqlSource(Protocol):
    """The parts of a `StoreRuntime` that a statement needs."""

    path: Path
    incarnation: int
    end_error: PyesdbError | None
    readers: ReaderPool

    def ask(self, question: Callable[[Reader], int]) -> int:
        """Run a query on a read connection."""
        ...


def run_sql(
    store: SqlSource, query: Sql, timeout_s: float, check_caller: Callable[[], None]
) -> SqlResult:
    """Return a statement's result. `check_caller` is called regularly, and may raise to cancel."""
    sql, parameters = check_statement(query.sql, query.parameters)
    own_limits = (query.max_rows, query.cpu_s) if isinstance(query, SqlWithLimits) else ()
    max_rows, cpu_s = check_limits(*own_limits)
    deadline = time.monotonic() + timeout_s

    def check_cancelled() -> None:
        check_caller()
        if store.end_error is not None:
            raise store.end_error
        if time.monotonic() > deadline:
            raise DeadlineExceeded(
                "The deadline passed before the statement finished. Try again with a longer "
                "timeout."
            )

    def run(key: Key | None) -> SqlResult:
        path, identity = os.fsencode(store.path), {"incarnation": store.incarnation}
        material = None if key is None else key.material
        request = sandbox.SqlRequest(path, material, identity, sql, parameters, cpu_s, max_rows)
        return _run_in_child(request, check_cancelled)

    check_cancelled()
    store.ask(head)  # opens the file, which recovers its WAL or repairs it if necessary
    try:
        return cipher.open_with_key(store.path, store.readers.keys, run)
    except InvalidSql, DeadlineExceeded:
        raise
    except PyesdbError:
        store.ask(head)  # raises a more precise error if the store was removed meanwhile
        raise


def _run_in_child(request: sandbox.SqlRequest, check_cancelled: Callable[[], None]) -> SqlResult:
    with borrow_process(request) as process:
        reply = process.ask(request, check_cancelled)
        if reply is None:
            raise _explain_end(process, request.cpu_s)
        if reply.result is None:
            raise error_for(reply.code, reply.message, reply.fields)
    return reply.result


def _explain_end(process: SqlProcess, cpu_s: float) -> PyesdbError:
    if process.status == OUT_OF_TIME:
        return DeadlineExceeded(
            f"The statement was stopped after {cpu_s:g} s of CPU time. Let it read fewer "
            "events: add a condition on `position`, `stream` or `type`. The owner of a directory "
            "or an administrator can also raise the limit with "
            + named("cpu_time", "`cpu_time`")
            + ".",
            retryable=False,
        )
    text = process.output[-2000:].decode(errors="replace")
    logger.error("The process for SQL ended with status %s: %s", process.status, text)
    return Unavailable(
        f"The process that runs the statement ended with status {process.status}. The log says why."
    )
