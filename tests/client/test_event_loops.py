"""The database of a server behaves like a directory in other event loops, and under gevent."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.programs import library
from tests.support.server.reading import SOON_S
from tests.support.server.tools import serving


@pytest.fixture
def url(database: Any) -> Iterator[str]:
    with serving(database, open_to_all=True) as server:
        yield server.url()


@pytest.fixture(params=["directory", "server"])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    return request.getfixturevalue("url") if request.param == "server" else tmp_path / "own"


def test_a_synchronous_database_works_inside_a_running_loop(target: Any) -> None:
    async def main() -> None:
        with pyesdb.open(target) as db:
            assert db.store().append("s", NewEvent("E")).version == 0

    asyncio.run(main())


@pytest.mark.parametrize("first", ["idle", "ended"])
def test_a_second_loop_can_only_close_an_asynchronous_database(target: Any, first: str) -> None:
    async def opened() -> Any:
        db = await pyesdb.open_async(target)
        store = db.store()
        await store.append("s", NewEvent("E"))
        return db, store

    async def second() -> None:
        calls = lambda: db.store().version("s"), lambda: store.version("s"), db.list_stores
        for call in calls:
            with pytest.raises(pyesdb.WrongEventLoop):
                await call()
        await db.close()
        for call in calls:
            with pytest.raises(pyesdb.DatabaseClosed):
                await call()

    with asyncio.Runner() as runner:
        db, store = runner.run(opened())
        if first == "ended":
            runner.close()
        asyncio.run(second())


def test_a_program_that_cancels_all_tasks_can_still_clean_up(target: Any) -> None:
    async def main() -> None:
        async with pyesdb.open_async(target) as db:
            store = db.store()
            await store.save_subscription("sub", select.everything)
            await store.append("s", NewEvent("E"))
            async with store.consume("sub") as consumer:
                await anext(consumer)
                others = asyncio.all_tasks() - {asyncio.current_task()}
                for task in others:
                    task.cancel()
                await asyncio.gather(*others, return_exceptions=True)
            async with store.consume("sub") as consumer:
                assert (await anext(consumer)).attempt == 1

    asyncio.run(main())


def test_deadlines_do_not_depend_on_the_clock_of_the_loop(url: str) -> None:
    """The clock of uvloop stands still while a task blocks the loop."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with pyesdb.open_async(url) as db:
            store, now = db.store(), loop.time
            await store.version("s")
            loop.time = lambda: now() - 3600
            loop.call_soon(delattr, loop, "time")
            await store.append("s", NewEvent("E"))

    asyncio.run(main())


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, gevent, pyesdb

def has_loop():
    try:
        return bool(asyncio.get_running_loop())
    except RuntimeError:
        return False

def work():
    with pyesdb.open(sys.argv[1]) as db:
        for _ in range(60):
            db.store().append("s", pyesdb.NewEvent("E"))

async def in_a_loop():
    try:
        db.list_stores()
    except pyesdb.WrongEventLoop as error:
        print("open_async" in str(error))

workers, seen = [gevent.spawn(work) for _ in range(3)], False
while not all(worker.dead for worker in workers):
    seen = seen or has_loop()
    gevent.sleep(0.0001)
gevent.joinall(workers, raise_error=True)
with pyesdb.open(sys.argv[1]) as db:
    asyncio.run(in_a_loop())
    print(seen, db.store().version("s"))
"""


@pytest.mark.slow
def test_under_gevent_no_greenlet_sees_the_loop_of_a_client(url: str) -> None:
    library("gevent")
    named = url.replace("127.0.0.1", "localhost")  # a name is resolved in another greenlet
    command = [sys.executable, "-c", UNDER_GEVENT, named]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SOON_S, check=False)
    assert (done.stdout.split(), done.stderr) == (["True", "False", "179"], "")
