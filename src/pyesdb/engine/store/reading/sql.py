"""Runs a user's SQL statement in a child process (`sqlite.sandbox`), and waits for its result.

SQLite cannot limit the memory of one connection, or interrupt a slow function call. A process can
be limited and killed, and it shares neither the interpreter lock nor SQLite's file locks.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from pyesdb.engine.sqlite import cipher, sandbox
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.connections import ReaderPool
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.calls.queries import Sql, SqlWithLimits
from pyesdb.model.errors import DeadlineExceeded, InvalidSql, PyesdbError, Unavailable, error_for
from pyesdb.model.keys import Key
from pyesdb.model.sql import SqlResult, check_limits, check_statement
from pyesdb.platform.processes import DETACHED, OUT_OF_TIME, list_python_paths
from pyesdb.runtime.telemetry.log import store_logger as logger

_POLL_S = 0.05
"""How often the waiting thread checks whether the call was cancelled."""

_PROGRAM = """\
import sys, types
size, package, *sys.path = sys.argv[1:]
sys.modules["pyesdb"] = types.ModuleType("pyesdb")
sys.modules["pyesdb"].__path__ = [package]
from pyesdb.engine.sqlite.sandbox import main
main(int(size))
"""
"""The child's program. It skips `pyesdb/__init__.py`, whose imports would double its start time."""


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
    except (InvalidSql, DeadlineExceeded):
        raise
    except PyesdbError:
        store.ask(head)  # raises a more precise error if the store was removed meanwhile
        raise


def _run_in_child(request: sandbox.SqlRequest, check_cancelled: Callable[[], None]) -> SqlResult:
    encoded = msgspec.msgpack.encode(request)  # piped, because the request may hold a key
    with _spawn_child(len(encoded)) as child:
        try:
            output, errors = _communicate(child, encoded, check_cancelled)
        finally:
            child.kill()
            child.wait()
    if child.returncode == OUT_OF_TIME:
        raise DeadlineExceeded(
            f"The statement was stopped after {request.cpu_s:g} s of CPU time. Let it read fewer "
            "events: add a condition on `position`, `stream` or `type`. The owner of a directory "
            "or an administrator can also raise the limit with `cpu_time` (--cpu-time).",
            retryable=False,
        )
    try:
        reply = sandbox.decode_reply(output)
    except msgspec.DecodeError:
        text = errors[-2000:].decode(errors="replace")
        logger.error("The process for SQL ended with status %s: %s", child.returncode, text)
        raise Unavailable(
            f"The process that runs the statement ended with status {child.returncode}. The log "
            "says why."
        ) from None
    if reply.result is None:
        raise error_for(reply.code, reply.message, reply.fields)
    return reply.result


def _spawn_child(request_bytes: int) -> "subprocess.Popen[bytes]":
    """Start the child with the code and the libraries of this process."""
    python = python_executable()
    package = Path(sandbox.__file__).parents[2]
    arguments = map(str, (request_bytes, package, *sys.path))
    pipe = subprocess.PIPE
    try:
        return subprocess.Popen(
            [python, "-P", "-c", _PROGRAM, *arguments],
            bufsize=0,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            **DETACHED,  # only the parent handles Ctrl-C, and may finish its calls first
        )
    except OSError as error:
        raise Unavailable(
            f"The process that runs the statement cannot be started ({error.strerror}). Try again."
        ) from error


def _communicate(
    child: "subprocess.Popen[bytes]", request: bytes, check_cancelled: Callable[[], None]
) -> tuple[bytes, bytes]:
    """Send the request, and return the child's stdout and stderr once the child has ended."""
    with suppress(OSError):  # the child has exited, and its exit status gives the reason
        while request and child.stdin is not None:
            request = request[child.stdin.write(request) :]
    while True:
        try:
            return child.communicate(timeout=_POLL_S)
        except subprocess.TimeoutExpired:
            check_cancelled()


def python_executable() -> str:
    """Return an executable of this process's Python. Raises Unavailable if there is none.

    A host that embeds Python sets `sys.executable` to its own program (uWSGI), or to any Python on
    the path (mod_wsgi). The prefixes name the installation that is really in use.
    """
    paths = list_python_paths()
    name = os.path.basename(paths[0])
    if "python" in os.path.basename(sys.executable or "").lower():
        is_ours = os.path.dirname(sys.executable) == os.path.dirname(paths[0])
        paths.insert(0 if is_ours else len(paths), sys.executable)
    if not getattr(sys, "frozen", False):
        for path in paths:
            if os.access(path, os.X_OK):
                return path
    raise Unavailable(
        f"SQL runs in a new Python process, which cannot be started: this program has no Python "
        f"executable. Set sys.executable to the path of {name}, or run the statement through a "
        "server.",
        retryable=False,
    )
