"""The child processes that run users' SQL (`sqlite.sandbox`), and their reuse.

Starting Python costs far more than a small query, so a process waits for the next request. A
statement across stores arrives as one call for each store, also through a server.

Invariant: a process, or on Linux each of its forks, runs only one statement text: either on one
store, or with one set of parameters. So a fault in SQLite cannot show a caller another's rows.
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
from pyesdb.platform.processes import CAN_FORK_SERVERS, DETACHED, list_python_paths

_POLL_S = 0.05
"""How often the waiting thread checks whether the call was cancelled."""
_IDLE_S = 10.0
"""An idle process waits this long for the next request."""
_IDLE_MAX = 4
_END_S = 2.0
_BLOCK_BYTES = 1 << 16

_PROGRAM = """\
import sys, types
package, *sys.path = sys.argv[1:]
sys.modules["pyesdb"] = types.ModuleType("pyesdb")
sys.modules["pyesdb"].__path__ = [package]
from pyesdb.engine.sqlite.sandbox import main
main()
"""
"""The child's program. It loads this copy of the package, and skips `pyesdb/__init__.py`."""


class SqlProcess:
    """A running child. A thread reads its output, because Windows cannot poll a pipe."""

    def __init__(self, scopes: set[bytes]) -> None:
        self.scopes = scopes
        """The scopes that all requests since the last fork have in common."""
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

    def can_run(self, scopes: set[bytes]) -> bool:
        """Whether the child still runs, and can keep a request apart from the earlier ones."""
        return self.status is None and (CAN_FORK_SERVERS or bool(scopes & self.scopes))

    def prepare_for(self, scopes: set[bytes]) -> None:
        """Ask for a new fork, unless a request shares a scope with all earlier ones."""
        self.scopes = self.scopes & scopes
        if not self.scopes:
            _send(self._child.stdin, sandbox.RENEW)
            self.scopes = scopes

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
                    self._child.wait(_END_S)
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
            self._child.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(_END_S)
            self._child.kill()
            if self._reader.is_alive():
                self._reader.join(_END_S)


def _send(stdin: IO[bytes] | None, request: bytes) -> None:
    with suppress(OSError):  # the child has exited, and its exit status gives the reason
        while request and stdin is not None:
            request = request[stdin.write(request) :]


class _IdleProcesses:
    """The processes that wait for a request, each with the timer that will end it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._timers: dict[SqlProcess, threading.Timer] = {}

    def take(self, scopes: set[bytes]) -> SqlProcess | None:
        """Prefer a process that needs no new fork, and then the one that was used last."""
        with self._lock:
            processes = [process for process in self._timers if process.can_run(scopes)]
            processes.sort(key=lambda process: bool(scopes & process.scopes))
            if not processes:
                return None
            self._timers.pop(processes[-1]).cancel()
        return processes[-1]

    def put(self, process: SqlProcess) -> None:
        timer = threading.Timer(_IDLE_S, self.close, [process])
        timer.daemon = True
        with self._lock:
            self._timers[process] = timer
            oldest = list(self._timers)[:-_IDLE_MAX]
        timer.start()
        for old in oldest:
            self.close(old)

    def close(self, process: SqlProcess) -> None:
        with self._lock:
            timer = self._timers.pop(process, None)
        if timer is None:
            return
        timer.cancel()
        process.close()
        with suppress(RuntimeError):  # it has not started yet, or it is this thread
            timer.join(_END_S)

    def close_all(self) -> None:
        for process in list(self._timers):
            self.close(process)


_idle: dict[int, _IdleProcesses] = {}
"""By process id, because a forked child must not use the processes of its parent."""


def _get_idle() -> _IdleProcesses:
    return _idle.setdefault(os.getpid(), _IdleProcesses())


@atexit.register
def close_idle_processes() -> None:
    """End the processes that wait for a request."""
    _get_idle().close_all()


@contextmanager
def borrow_process(request: sandbox.SqlRequest) -> Generator[SqlProcess]:
    """Provide a process for a request. If the block raises, that process is ended."""
    on_one_store = request.sql, request.path, request.identity
    with_one_input = request.sql, request.parameters
    scopes = {blake2b(msgspec.msgpack.encode(s)).digest() for s in (on_one_store, with_one_input)}
    idle = _get_idle()
    process = idle.take(scopes) or SqlProcess(scopes)
    try:
        process.prepare_for(scopes)
        yield process
    except BaseException:
        process.close()
        raise
    idle.put(process)


def _spawn_child() -> subprocess.Popen[bytes]:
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
