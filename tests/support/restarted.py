"""Databases with a past: another process has created them, and they restart during a test.

A process that has created a database, or has written to it, has state in memory that a restarted
process lacks. So a directory from another process is not enough, because the first write of a
test's setup brings that state back. The database also restarts after the setup.
"""

import pickle
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Self
from weakref import WeakSet

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.aio import AsyncEmbeddedDatabase
from tests.support.contract.faces import Driven
from tests.support.machine.plugin import Recorder, recording

ERASURE_AND_BACKUP = frozenset({
    "tombstone_stream", "redact", "erase_person", "scavenge", "remove_store", "erase_from_trash",
    "backup_store", "restore_backup", "copy_store",
})  # fmt: skip
_STORE_IDS = "default", "restarted", "created", "tenant", "s"
"""The stores that fixtures ask for. Each is in a directory of its own, beside the default store."""
_ROOT = Path(__file__).parents[2]


class UsedDirectories:
    """Directories that another process has created, used and closed. Their stores are empty."""

    def __init__(self, folder: Path, recorder: Recorder) -> None:
        self._folder = folder
        command = [sys.executable, "-m", __name__, str(folder)]
        child = subprocess.run(command, cwd=_ROOT, stdout=subprocess.PIPE, check=True)
        recorder.adopt(pickle.loads(child.stdout))

    def copy_to(self, directory: Path, store_id: str = "default") -> Path:
        """Copy the directory that has this store. All its copies have the same database id."""
        shutil.copytree(self._folder / store_id, directory)
        return directory


@pytest.fixture(scope="session")
def used_directories(
    tmp_path_factory: pytest.TempPathFactory, replayed: Recorder
) -> UsedDirectories:
    return UsedDirectories(tmp_path_factory.mktemp("used"), replayed)


def _write_directories(folder: Path) -> Recorder:
    recorder = Recorder(folder, of=0)
    with pytest.MonkeyPatch.context() as patch:
        recording(recorder, patch)
        for store_id in _STORE_IDS:
            with pyesdb.open(folder / store_id, durability="os") as database:
                database.create_store("departed").append("s", NewEvent("E"))
                database.remove_store("departed", purge=True)
                database.create_store(store_id, exist_ok=True)
    return recorder


def restart(database: Any, directory: Path, server: Any = None, **options: Any) -> None:
    """Close a directory's database and open it again, while its server is stopped.

    The test's handles stay valid, because their backend takes over the state of a new one.
    """
    outer: Any = backend_of(database)
    backend = outer._database if isinstance(outer, AsyncEmbeddedDatabase) else outer
    with server.stopped() if server else nullcontext():
        backend.close()
        with pyesdb.open(directory, durability="os", **options) as reopened:
            new = backend_of(reopened)
            backend.__dict__, new.__dict__ = new.__dict__, backend.__dict__
    if outer is not backend:
        outer.__init__(backend, outer.loop)


class Restarts:
    """Restarts a database before the first call of each of some methods; None: of every method.

    A restart would end what is in progress. So there is none inside a call, while the test holds
    an iterator, or after a read of several pages, a call on another thread or the use of a private
    attribute.
    """

    def __init__(self, action: Callable[[], None], methods: Collection[str] | None) -> None:
        self._restart = action
        self._methods = methods
        self._thread = threading.current_thread()
        self._mutex = threading.RLock()
        self._called: set[str] = set()
        self._calls_in_progress = 0
        self._iterators: WeakSet[object] = WeakSet()
        self._has_stopped = False

    def stop(self) -> None:
        with self._mutex:
            self._has_stopped = True

    def call(self, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._mutex:
            if threading.current_thread() is not self._thread:
                self._has_stopped = True
            if self._is_due(name):
                self._called.add(name)
                self._restart()
            self._calls_in_progress += 1
        try:
            result = method(*args, **kwargs)
        finally:
            with self._mutex:
                self._calls_in_progress -= 1
        if isinstance(_unwrap(result), pyesdb.Store | pyesdb.AsyncStore):
            return Restarting(result, self)
        if isinstance(result, Iterator):
            self._iterators.add(result)
        if isinstance(result, pyesdb.Events) and not result._read.is_done:
            self.stop()  # `iter(result)` outlives the result, and takes no weak reference
        return result

    def _is_due(self, name: str) -> bool:
        if self._has_stopped or self._calls_in_progress or self._iterators:
            return False
        if name in self._called or name == "store":  # a new handle opens nothing
            return False
        return self._methods is None or name in self._methods


def _unwrap(handle: object) -> object:
    return handle._target if isinstance(handle, Driven) else handle


class Restarting:
    """A database or a store of any face, whose calls pass through `Restarts`."""

    def __init__(self, handle: Any, restarts: Restarts) -> None:
        self._handle = handle
        self._restarts = restarts

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return type(self._handle)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._handle, name)
        if name.startswith("_") or name == "close":
            self._restarts.stop()
        elif callable(value):
            return lambda *args, **kwargs: self._restarts.call(name, value, *args, **kwargs)
        return value

    def __repr__(self) -> str:
        return repr(self._handle)

    def __enter__(self) -> Self:
        self._handle.__enter__()
        return self

    def __exit__(self, *raised: object) -> Any:
        self._restarts.stop()
        return self._handle.__exit__(*raised)


if __name__ == "__main__":
    sys.stdout.buffer.write(pickle.dumps(_write_directories(Path(sys.argv[1]))))
