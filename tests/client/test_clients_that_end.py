"""A client in a forked process, on an event loop that ends, and in a thread that is interrupted."""

import asyncio
import gc
import os
import signal
import threading
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.contract.tools import output_of, python
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.reading import SOON_S
from tests.support.server.tools import Serving, serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def served(database: Any) -> Iterator[Serving]:
    with serving(database, open_to_all=True) as found:
        yield found


@pytest.fixture
def proxy(served: Serving) -> Iterator[Proxy]:
    with through_proxy(served.port) as found:
        yield found


FORK = """
import gc, os, sys, pyesdb
url = sys.argv[1]
db = pyesdb.open(url)
store = db.store()
store.append("s", pyesdb.NewEvent("E", 0))
follower = store.follow()
follower.get(0)
store.save_subscription("sub", pyesdb.select.everything)
consumer = store.consume("sub")
event = consumer.get(10)
child = os.fork()
if child == 0:
    said = []
    for call in (lambda: store.append("s", pyesdb.NewEvent("E", 9)), lambda: store.version("s"),
                 lambda: follower.get(0), lambda: consumer.get(0), lambda: db.list_stores()):
        try:
            call()
        except pyesdb.Forked:
            said.append("Forked")
    db.close()
    del consumer, follower, store, db
    gc.collect()
    with pyesdb.open(url) as own:
        own.store().append("s", pyesdb.NewEvent("E", 1))
    print(*said, flush=True)
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
consumer.ack(event)
consumer.run(lambda event: consumer.stop())
print([event.json() for event in store.read("s")], store.subscription_info("sub").lag)
db.close()
"""


def test_a_forked_child_opens_its_own_connection(served: Serving) -> None:
    """The connection stays with the parent."""
    said = output_of(FORK, served.url()).splitlines()
    assert said == ["Forked " * 4 + "Forked", "[0, 1] 0"]


def test_closing_the_event_loop_closes_its_database(served: Serving) -> None:
    async def opened() -> Any:
        db = await pyesdb.open_async(served.url())
        await db.store().append("s", NewEvent("E"))
        return db

    db = asyncio.run(opened())
    backend = db._backend
    assert isinstance(backend.connection.link.end_error, pyesdb.DatabaseClosed)

    async def used() -> None:
        with pytest.raises(pyesdb.PyesdbError):
            await db.store().append("s", NewEvent("E"))

    asyncio.run(used())


def test_an_interrupted_call_ends_at_once_and_the_next_one_works(proxy: Proxy) -> None:
    with pyesdb.open(proxy.url) as db:
        store = db.store()
        store.append("s", NewEvent("E", 0))
        sent = db._backend.connection.link._sent  # type: ignore[attr-defined]
        proxy.hold()

        def interrupt() -> None:
            until(lambda: sent)
            os.kill(os.getpid(), signal.SIGINT)

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            store.append("s", NewEvent("E", 1))
        thread.join()
        proxy.release()
        store.append("s", NewEvent("E", 2))
        assert [event.json() for event in store.read("s")] in ([0, 1, 2], [0, 2])


def test_many_threads_share_one_connection(proxy: Proxy) -> None:
    with pyesdb.open(proxy.url) as db, ThreadPoolExecutor(50) as pool:
        store = db.store()
        results = list(pool.map(lambda n: store.append(f"s{n % 7}", NewEvent("E", n)), range(700)))
        assert proxy.connections == 1
        assert sorted(result.position for result in results) == list(range(1, 701))
        assert sorted(event.json() for event in store.read_all()) == list(range(700))


def test_a_read_only_client_changes_nothing(served: Serving, database: Any) -> None:
    database.store().append("s", NewEvent("E"))
    with pyesdb.open(served.url(), read_only=True) as db:
        store = db.store()
        assert store.version("s") == 0
        assert store.verify().ok
        for call in (
            lambda: store.append("s", NewEvent("E")),
            lambda: store.delete_stream("s"),
            store.scavenge,
            lambda: db.create_store("a"),
            lambda: db.remove_store("default"),
            lambda: db.freeze_store("default"),
        ):
            with pytest.raises(pyesdb.AccessDenied, match="read_only"):
                call()
    assert sorted(database.list_stores()) == ["default"]


LEFT_OPEN = """
import sys, pyesdb
db = pyesdb.open(sys.argv[1])
db.store().append("s", pyesdb.NewEvent("E"))
print("appended")
"""


def test_a_program_exits_without_closing_its_database(served: Serving) -> None:
    """Its link runs on a thread that the interpreter has stopped by then."""
    assert output_of(LEFT_OPEN, served.url()) == "appended"


CONSUMING = """
import asyncio, signal, sys, pyesdb
db = pyesdb.open(sys.argv[1])
store = db.store()
store.append("s", [pyesdb.NewEvent("E", n) for n in range(5)])
store.save_subscription("sub", pyesdb.select.everything)
consumer = store.consume("sub")
consumer.ack(consumer.get(10))
held = consumer.get(10)
follower = store.follow()
follower.get(0)
"""
ASYNC = """
async def main():
    global other
    other = await pyesdb.open_async(sys.argv[1])
    await other.store().append("other", pyesdb.NewEvent("E"))
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("code", "status"),
    [("", 0), ("1/0", 1), (ASYNC, 0), ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT)],
    ids=["ends", "fails", "async", "interrupted"],
)
def test_a_process_that_closes_nothing_stores_its_acks_and_releases_its_events(
    served: Serving, database: Any, code: str, status: int
) -> None:
    """It ends at once, its acks are stored, and what it held goes to others without an attempt."""
    done = python(CONSUMING + code, served.url(), timeout=30)
    assert done.returncode == status, done.stderr
    with database.store().consume("sub") as consumer:
        event = consumer.get(10)
        assert (event.json(), event.attempt) == (1, 1)


def test_an_unclosed_database_can_be_collected_on_its_own_thread(served: Serving) -> None:
    """A garbage collection may run on any thread, also on the one that closing waits for."""
    before = set(threading.enumerate())
    forgotten: list[Any] = [pyesdb.open(served.url())]
    (client,) = (t for t in threading.enumerate() if t not in before and t.name == "pyesdb-client")
    loop = forgotten[0]._backend.connection.link.loop
    forgotten.append(forgotten)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.disable()
        try:
            del forgotten
            loop.call_soon_threadsafe(gc.collect)
            client.join(SOON_S)
        finally:
            gc.enable()
    assert not client.is_alive()


def test_a_refused_client_leaves_no_thread(served: Serving, database: Any) -> None:
    before = set(threading.enumerate())
    with pyesdb.open(served.url()) as refused:
        operations.add_token(
            database, "first", stores=["*"], may=["read"]
        )  # from now on a token is needed
        until(lambda: refused._backend.connection.link.end_error)
    left = set(threading.enumerate()) - before
    assert not [thread for thread in left if thread.name == "pyesdb-client"]


def test_many_threads_close_one_database(served: Serving) -> None:
    for _ in range(20):
        database, together = pyesdb.open(served.url()), threading.Barrier(8)

        def close(database: Any = database, together: Any = together) -> None:
            together.wait()
            database.close()

        with ThreadPoolExecutor(8) as pool:
            for closed in [pool.submit(close) for _ in range(8)]:
                closed.result(SOON_S)
