"""Servers and clients that are stopped or killed under load: nothing is lost or doubled."""

import os
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from tests.support.server.proxy import through_proxy
from tests.support.server.reading import SOON_S
from tests.support.server.serve_command import served
from tests.support.server.tools import serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Load:
    """Threads that append numbers to streams of their own, and note what was acknowledged."""

    def __init__(self, db: Any, threads: int = 4) -> None:
        self.acknowledged = [0] * threads
        self.errors: list[BaseException] = []
        self._stopped = False
        self._threads = [
            threading.Thread(target=self._work, args=(db.store(), n)) for n in range(threads)
        ]
        for thread in self._threads:
            thread.start()

    def _work(self, store: Any, thread: int) -> None:
        try:
            while not self._stopped:
                number = self.acknowledged[thread]
                result = store.append(f"s-{thread}", NewEvent("E", number), timeout=SOON_S)
                assert result.version == number
                self.acknowledged[thread] += 1
        except BaseException as error:  # noqa: BLE001  (shown by the test)
            self.errors.append(error)

    def wait_for_more(self, count: int = 20) -> None:
        """Wait until each thread has stored some more."""
        wanted = [number + count for number in self.acknowledged]
        until(
            lambda: self.errors or not any(map(int.__lt__, self.acknowledged, wanted, strict=False))
        )
        assert not self.errors

    def stop(self) -> None:
        self._stopped = True
        for thread in self._threads:
            thread.join()


def check(data: Path, load: Load) -> None:
    """Each acknowledged event is stored once, in its order, and nothing else is."""
    assert load.errors == []
    with pyesdb.open(data) as db:
        for thread, count in enumerate(load.acknowledged):
            assert [e.json() for e in db.store().read(f"s-{thread}")] == list(range(count))


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_no_call_fails_when_a_server_restarts_under_load(
    tmp_path: Path, how: signal.Signals
) -> None:
    """Clients go on by themselves, and no call fails."""
    data, port = tmp_path / "data", "0"
    db: Any = None
    load: Any = None
    for _ in range(3):
        with served(data, "--port", port) as (url, process):
            if db is None:
                db, port = pyesdb.open(url), url.rpartition(":")[2]
                load = Load(db)
            load.wait_for_more()
            process.send_signal(how)
            assert process.wait(SOON_S) == (0 if how == signal.SIGTERM else -how)
    with served(data, "--port", port):
        load.wait_for_more()
        load.stop()
        db.close()
    check(data, load)


def is_ready(url: str) -> bool:
    try:
        with urlopen(url.replace("pyesdb", "http") + "/health/ready", timeout=SOON_S):
            return True
    except HTTPError as error:
        error.close()
        return False


def test_a_stopping_server_answers_the_calls_that_it_has_started(tmp_path: Path) -> None:
    """Another process holds the store, so the append waits while the server is told to stop."""
    data = tmp_path / "data"
    with served(data) as (url, process), pyesdb.open(url) as client:
        store = client.store()
        store.append("s", NewEvent("E", 0))
        with pyesdb.open(data) as db:
            lock, holder = node_of(db).lock_file("default"), object()
            until(lambda: lock.try_acquire(holder))
            answers: list[int] = []
            waiting = threading.Thread(
                target=lambda: answers.append(store.append("s", NewEvent("E", 1)).version)
            )
            waiting.start()
            until(lambda: client._backend.connection.link._sent)  # type: ignore[attr-defined]
            store.version("s")  # it follows the append, so the server has begun that
            process.send_signal(signal.SIGTERM)
            until(lambda: not is_ready(url))
            assert not answers
            lock.release(holder)
            assert process.wait(SOON_S) == 0
            waiting.join(SOON_S)
        assert answers == [1]
    with pyesdb.open(data) as db:
        assert [event.json() for event in db.store().read("s")] == [0, 1]


def test_a_call_refused_by_a_stopping_server_is_sent_to_the_next_server_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.server.calls.call.RETRY_S", 3600.0)
    with (
        pyesdb.open(tmp_path / "data") as db,
        serving(db, open_to_all=True) as first,
        serving(db, open_to_all=True) as second,
        pyesdb.open(f"pyesdb://127.0.0.1:{first.port},127.0.0.1:{second.port}") as client,
        ThreadPoolExecutor() as pool,
    ):
        store = client.store()
        store.append("s", NewEvent("E"))
        first.app.service.shared.health.is_stopping = True
        append = pool.submit(store.append, "s", NewEvent("E"), timeout=SOON_S)
        waiting = client._backend.connection.link._waiting  # type: ignore[attr-defined]
        until(lambda: any(call.paused for call in list(waiting)))
        (leaving,) = first.sessions
        leaving.caller.client.loop.call_soon_threadsafe(leaving.leave)
        assert append.result().version == 1


def is_handled(info: Any) -> bool:
    return not (info.lag or info.in_flight)


CONSUMER = """
import sys, pyesdb
with pyesdb.open(sys.argv[1]) as db, db.store().consume("sub") as consumer:
    def handle(event):
        db.store("done").append("s", pyesdb.NewEvent("Done", event.json()))
        print(event.json(), flush=True)
    consumer.run(handle)
"""


@contextmanager
def consuming(url: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", CONSUMER, url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_consumer_that_is_killed_loses_no_event(tmp_path: Path) -> None:
    """The next one gets what the killed one held, after its lease."""
    data, count = tmp_path / "data", 300
    with served(data) as (url, _), pyesdb.open(url) as db:
        db.create_store("done")
        db.store().save_subscription("sub", pyesdb.select.everything, ack_timeout=1.0)
        db.store().append("s", [NewEvent("E", n) for n in range(count)])
        for _ in range(2):
            with consuming(url) as process:
                assert process.stdout is not None
                for _ in range(20):
                    process.stdout.readline()
        with consuming(url):
            until(lambda: is_handled(db.store().subscription_info("sub")))
        handled = Counter(event.json() for event in db.store("done").read("s"))
    assert sorted(handled) == list(range(count))
    assert sum(handled.values()) < 2 * count


def test_no_event_is_lost_when_the_network_cuts_every_connection(tmp_path: Path) -> None:
    """Calls of several threads travel together, so a cut concerns many at once."""
    chance = random.Random(5)

    def cut() -> tuple[str, int]:
        return chance.choice(["up", "down"]), chance.randrange(9_000)

    with (
        pyesdb.open(tmp_path / "data", durability="os") as database,
        serving(database, open_to_all=True) as server,
        through_proxy(server.port) as proxy,
        pyesdb.open(proxy.url) as db,
    ):
        proxy.cuts = iter(cut, None)
        proxy.cut()
        load = Load(db, 8)
        load.wait_for_more(100)
        proxy.cuts = iter(())
        load.stop()
        assert proxy.connections > 10
    check(tmp_path / "data", load)
