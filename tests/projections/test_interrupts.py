"""A projection that is interrupted or cancelled at any moment leaves nothing behind."""

import asyncio
import gc
import linecache
import os
import signal
import sqlite3
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from pyesdb.projections.drivers import postgres
from pyesdb.projections.read_models import locks
from tests.support.projections.fixtures import kit_of, marked
from tests.support.projections.kits import ASYNC, Kit

pytestmark = pytest.mark.slow

ROOM = str(Path("pyesdb", "projections"))


class Interrupting:
    """Raises KeyboardInterrupt, as Ctrl-C does, before line number `line` of the room's code."""

    def __init__(self, line: int) -> None:
        self.left = line

    def __call__(self, frame: Any, what: str, _: Any) -> Any:
        code = frame.f_code
        if ROOM not in code.co_filename or code.co_name == "_authorize":
            return None  # of what a callback raises, sqlite3 makes another error
        if code.co_filename == locks.__file__:
            return None  # a signal never comes between the end of a `with` and its lock's release
        if "with self._mutex:" in linecache.getline(code.co_filename, frame.f_lineno):
            return self  # the same: the tracer gets this line again just before the release
        if what == "line":
            if not self.left:
                sys.settrace(None)
                raise KeyboardInterrupt
            self.left -= 1
        return self


def interrupted(call: Any, line: int) -> bool:
    """Whether the call had so many lines."""
    before = sys.gettrace()
    sys.settrace(Interrupting(line))
    try:
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


@pytest.mark.parametrize("own", [True, False], ids=["path", "connection"])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_at_any_line_leaves_no_lock_or_transaction(lite: Kit, own: bool) -> None:
    """The same call works afterwards: no lock, no transaction, no guard is left."""
    made = lite.projection()
    target: Any = lite.file if own else sqlite3.connect(lite.file)
    line = count = 0
    while True:
        lite.append("a", 1)
        count += 1
        if not interrupted(lambda: made.catch_up(lite.store, target), line):
            break
        if not own:
            assert not target.in_transaction
            target.execute("BEGIN")
            target.rollback()
        assert lite.projection().catch_up(lite.store, lite.file).position == count, line
        line += 1 if line < 60 else 3
    assert line > 150
    assert lite.totals() == {"a": (count, count)}
    if not own:
        target.close()
    gc.collect()  # of connections that were lost before anybody had them, Python warns


def test_ctrl_c_right_after_the_lock_was_taken_releases_it(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    locked = locks._try_lock

    def and_interrupted(descriptor: int, key: int) -> bool:
        locked(descriptor, key)
        raise KeyboardInterrupt

    lite.append("a", 1)
    with monkeypatch.context() as patch:
        patch.setattr(locks, "_try_lock", and_interrupted)
        with pytest.raises(KeyboardInterrupt):
            lite.catch_up(lite.projection())
    assert locks._open_files == {}, "another process may take it"
    assert lite.catch_up(lite.projection()).position == 1


@pytest.mark.parametrize("kind", [marked(kind, {"async-psycopg-pool"}) for kind in ASYNC])
def test_a_task_cancelled_at_any_moment_leaves_the_projection_usable(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str
) -> None:
    """Another connection may run the projection at once; so may the same one."""
    kit = kit_of(kind, tmp_path, request)
    request.addfinalizer(kit.close)
    made = kit.projection()
    kit.append("a", 1)
    kit.catch_up(made)

    async def cancelled(after_s: float) -> bool:
        task = asyncio.ensure_future(made.catch_up(kit.store, kit.target))
        await asyncio.sleep(after_s)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            return True
        return False

    other = kit.other if kind.endswith("connection") else kit.new_target()
    for count in range(2, 60):
        kit.append("a", 1)
        kit.call(cancelled, (count - 2) * 0.0002)
        assert kit.call(kit.projection().catch_up, kit.store, other).position == count
    assert kit.catch_up(made).position == count
    assert kit.totals() == {"a": (count, count)}


@pytest.mark.parametrize(
    "kind", [marked("async-alchemy-postgres"), marked("async-psycopg-connection")]
)
def test_the_next_call_waits_for_the_lock_of_a_closed_connection(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """SQLAlchemy closes a connection whose statement is cancelled. The server notices it later."""
    kit = kit_of(kind, tmp_path, request)
    request.addfinalizer(kit.close)
    kit.append("a", 1, type="Interrupting")
    kit.append("a", 1)
    paused: list[int] = []

    def resume_server() -> None:
        with suppress(ProcessLookupError):
            os.kill(paused[0], signal.SIGCONT)

    async def lose_connection(tx: Any, _: Any) -> None:
        rows = await kit.run_sql(tx, "SELECT pg_backend_pid()")
        paused.append((rows.fetchone() if "alchemy" in kind else await rows.fetchone())[0])
        request.addfinalizer(resume_server)
        os.kill(paused[0], signal.SIGSTOP)
        await (tx.invalidate() if "alchemy" in kind else tx.close())
        raise asyncio.CancelledError

    async def run_cancelled() -> None:
        projection = kit.projection()
        projection.on("Interrupting")(lose_connection)
        with pytest.raises(asyncio.CancelledError):
            await projection.catch_up(kit.store, kit.target)

    async def on_pause(*, blocking: bool) -> None:
        resume_server()

    monkeypatch.setattr(postgres, "RELEASE_S", 60.0)
    monkeypatch.setattr(postgres, "pause", on_pause)
    kit.call(run_cancelled)
    assert kit.call(kit.projection().catch_up, kit.store, kit.new_target()).position == 2
    assert kit.totals() == {"a": (1, 1)}
