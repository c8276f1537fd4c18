"""The child processes that run users' SQL (`sqlite.sandbox`), and their reuse across stores.

A statement across stores arrives as one call for each store, also through a server. So a process
stays for a moment once a statement has been seen on two stores.

Invariant: a process runs only one statement text with one set of parameters.
"""

import atexit
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO

import msgspec

from pyesdb.engine.sqlite import sandbox
from pyesdb.model.errors import Unavailable
from pyesdb.platform.processes import DETACHED, list_python_paths

_POLL_S = 0.05
"""How often the waiting thread checks whether the call was cancelled."""
_IDLE_S = 2.0
"""An idle process waits this long for the next store."""
_STATEMENTS_MAX = 4
"""So many statements are remembered, each with at most one idle process."""
_BLOCK_BYTES = 1 << 16

_PROGRAM = """\
import sys, types
package, *sys.path = sys.argv[1:]
sys.modules["pyesdb"] = types.ModuleType("pyesdb")
sys.modules["pyesdb"].__path__ = [package]
from pyesdb.engine.sqlite.sandbox import main
main()
"""
"""The child's program. It skips `pyesdb/__init__.py`, whose imports would double its start time."""


class SqlProcess:
    """A running child. A thread reads its output, because Windows cannot poll a pipe."""

    def __init__(self) -> None:
        self._child = _spawn_child()
        self._blocks = SimpleQueue[bytes]()
        self._reader = threading.Thread(target=self._read, name="pyesdb-sql", daemon=True)
        self.output = bytearray()
        """What the child has printed since the last request."""
        try:
            self._reader.start()
        except BaseException:
            self.close()
            raise

    def _read(self) -> None:
        stdout = self._child.stdout
        with suppress(OSError):
            while stdout is not None and (block := stdout.read(_BLOCK_BYTES)):
                self._blocks.put(block)
        self._blocks.put(b"")

    def ask(
        self, request: sandbox.SqlRequest, check_cancelled: Callable[[], None]
    ) -> sandbox.Reply | None:
        """Return the reply, or None if the child has ended without one."""
        self.output.clear()
        _send(self._child.stdin, sandbox.encode_request(request))  # a pipe: it may hold a key
        while (reply := sandbox.find_reply(self.output)) is None:
            try:
                block = self._blocks.get(timeout=_POLL_S)
            except Empty:
                check_cancelled()
                continue
            if not block:
                with suppress(subprocess.TimeoutExpired):  # a kill could replace its own status
                    self._child.wait(_IDLE_S)
                return None
            self.output += block
        self.output.clear()
        return reply

    @property
    def status(self) -> int | None:
        """The exit status, or None while the child runs."""
        return self._child.poll()

    def close(self) -> None:
        """End the child."""
        with self._child:
            self._child.kill()
            if self._reader.is_alive():
                self._reader.join(_IDLE_S)


def _send(stdin: IO[bytes] | None, request: bytes) -> None:
    with suppress(OSError):  # the child has exited, and its exit status gives the reason
        while request and stdin is not None:
            request = request[stdin.write(request) :]


class _Statement:
    """The store on which a statement has last run, and the process that waits for the next one."""

    def __init__(self, path: bytes) -> None:
        self.path = path
        self.process: SqlProcess | None = None
        self.timer: threading.Timer | None = None


class _RecentStatements:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._statements: dict[bytes, _Statement] = {}

    def take(self, key: bytes) -> _Statement | None:
        with self._lock:
            statement = self._statements.pop(key, None)
        if statement is not None and statement.timer is not None:
            statement.timer.cancel()
        return statement

    def put(self, key: bytes, statement: _Statement) -> None:
        if statement.process is not None:
            statement.timer = threading.Timer(_IDLE_S, self.forget, [key])
            statement.timer.daemon = True
        with self._lock:
            replaced = self._statements.pop(key, None)
            self._statements[key] = statement
            oldest = list(self._statements)[:-_STATEMENTS_MAX]
        if statement.timer is not None:
            statement.timer.start()
        _close(replaced)
        for old_key in oldest:
            self.forget(old_key)

    def forget(self, key: bytes) -> None:
        _close(self.take(key))

    def forget_all(self) -> None:
        for key in list(self._statements):
            self.forget(key)


def _close(statement: _Statement | None) -> None:
    if statement is None or statement.process is None or statement.timer is None:
        return
    statement.timer.cancel()
    statement.process.close()
    with suppress(RuntimeError):  # it has not started yet, or it is this thread
        statement.timer.join(_IDLE_S)


_recent: dict[int, _RecentStatements] = {}
"""By process id, because a forked child must not use the processes of its parent."""


def _get_recent() -> _RecentStatements:
    return _recent.setdefault(os.getpid(), _RecentStatements())


@atexit.register
def close_idle_processes() -> None:
    """End the processes that wait for another store."""
    _get_recent().forget_all()


@contextmanager
def borrow_process(request: sandbox.SqlRequest) -> Generator[SqlProcess]:
    """Provide a process for a request. If the block raises, that process is ended."""
    key = blake2b(msgspec.msgpack.encode((request.sql, request.parameters))).digest()
    recent = _get_recent()
    previous = recent.take(key)
    statement = _Statement(request.path)
    process = previous.process if previous else None
    if process is not None and process.status is not None:
        process.close()
        process = None
    process = process or SqlProcess()
    try:
        yield process
        if previous is not None and previous.path != request.path:
            statement.process = process
    finally:
        if statement.process is None:
            process.close()
        recent.put(key, statement)


def _spawn_child() -> "subprocess.Popen[bytes]":
    """Start the child with the code and the libraries of this process."""
    python = python_executable()
    package = Path(sandbox.__file__).parents[2]
    arguments = map(str, (package, *sys.path))
    pipe = subprocess.PIPE
    try:
        return subprocess.Popen(
            [python, "-P", "-c", _PROGRAM, *arguments],
            bufsize=0,
            stdin=pipe,
            stdout=pipe,
            stderr=subprocess.STDOUT,
            **DETACHED,  # only the parent handles Ctrl-C, and may finish its calls first
        )
    except OSError as error:
        raise Unavailable(
            f"The process that runs the statement cannot be started ({error.strerror}). Try again."
        ) from error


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
