"""Tenants that share streams write all the time, beside erasures and a node that is lost.

The large variant has the default settings. The small one asks for shared streams.
"""

import os
import shutil
import signal
import threading
from collections.abc import Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import cycle
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.operations import finish_erasure
from pyesdb.operations.cluster import describe
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.contract.erasing import found
from tests.support.purging import begin_purge
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
WRITERS = 4


class Tenants:
    """A cluster, and how many events each of its stores has acknowledged."""

    def __init__(
        self, cluster: Cluster, nodes: dict[str, Node], db: pyesdb.Database, count: int
    ) -> None:
        self.cluster, self.nodes, self.db = cluster, nodes, db
        self._settings = {} if count > 200 else {"raft_group": "shared"}
        self.written = {self.create(f"tenant-{number}").id: 0 for number in range(count)}
        self._writers: list[Future[None]] = []

    def create(self, store_id: str) -> pyesdb.Store:
        return self.db.create_store(store_id, **self._settings)

    @contextmanager
    def writing(self) -> Generator[None]:
        """Append to all stores before, during and after a block. Any error fails the test."""
        stopped, ids = threading.Event(), list(self.written)

        def write(store_ids: list[str]) -> None:
            for store in cycle(map(self.db.store, store_ids)):
                if stopped.is_set():
                    return
                store.append("s", NewEvent("E", self.written[store.id]))
                self.written[store.id] += 1

        with ThreadPoolExecutor(WRITERS) as pool:
            self._writers = [pool.submit(write, ids[n::WRITERS]) for n in range(WRITERS)]
            try:
                self.wait_for_each_store()
                yield
                self.wait_for_each_store()
            finally:
                stopped.set()
        for writer in self._writers:
            writer.result()

    def wait_for_each_store(self) -> None:
        before = dict(self.written)
        for store_id, count in before.items():
            until(lambda one=store_id, n=count: self._has_failed() or self.written[one] > n)

    def _has_failed(self) -> bool:
        return any(writer.done() for writer in self._writers)

    def files_with(self, text: str) -> list[str]:
        while True:
            with suppress(FileNotFoundError):  # a file was deleted during the search
                return list(found(*[self.cluster.folder / name for name in "abc"], marker=text))

    def check(self, node: str) -> None:
        wait_until_healthy(self.cluster.url(node))
        with pyesdb.open(self.cluster.url(node), timeout=60) as db:
            for store_id, count in self.written.items():
                events = db.store(store_id).read("s", consistency="linearizable")
                assert [event.json() for event in events] == list(range(count))
            stores = describe(db, "tenant-*").stores
        assert [[copy.equal for copy in store.copies] for store in stores] == [
            [True] * 3 for _ in self.written
        ]


LARGE = pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timed])
"""Its nodes occupy two cores."""


@pytest.fixture(scope="module", params=[8, LARGE])
def tenants(
    request: pytest.FixtureRequest, program: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Tenants]:
    del program  # nats-server, which it skips without
    cluster = Cluster(tmp_path_factory.mktemp("tenants"))
    try:
        nodes = cluster.start()
        with pyesdb.open(cluster.address("abc"), timeout=60) as db:
            yield Tenants(cluster, nodes, db, request.param)
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    "purges", [False, pytest.param(True, marks=pytest.mark.long)], ids=["scavenge", "purge"]
)
def test_erased_data_is_in_no_file_while_the_neighbours_write(
    tenants: Tenants, purges: bool
) -> None:
    name = f"Ada-of-{purges}-Street"
    store = tenants.create(name.lower())
    store.append("customer", NewEvent("Moved", {"name": name}))
    with tenants.writing():
        assert any("pyesdb-m" in path for path in tenants.files_with(name))
        if purges:
            begin_purge(tenants.db, store.id)
            assert finish_erasure(tenants.db, store.id)
        else:
            store.delete_stream("customer")
            assert store.scavenge().erased
        assert tenants.files_with(name) == []
    tenants.check("b")


@pytest.mark.long
def test_an_erasure_finishes_in_the_background_when_a_paused_node_returns(tenants: Tenants) -> None:
    name, paused = "Bo-of-Elm-Street", tenants.nodes["c"].process
    tenants.create("paused").append("customer", NewEvent("Moved", {"name": name}))
    with pyesdb.open(tenants.cluster.url("a"), timeout=60) as db:
        db.store("paused").delete_stream("customer")
        stream = describe(db, "paused").stores[0].shared_stream
        paused.send_signal(signal.SIGSTOP)
        try:
            assert not db.store("paused").scavenge().erased
        finally:
            paused.send_signal(signal.SIGCONT)
        db.store("paused").append("order", NewEvent("Placed"))
        assert describe(db, "paused").stores[0].shared_stream != stream
    until(lambda: not tenants.files_with(name))
    wait_until_healthy(tenants.cluster.url("a"))


@pytest.mark.long
def test_a_node_is_killed_and_replaced_with_an_empty_one(tenants: Tenants) -> None:
    folder = tenants.cluster.folder / "a"
    with tenants.writing():
        log_server = find_server_pid(folder / "log")
        assert log_server is not None
        tenants.nodes["a"].stop(signal.SIGKILL)
        os.kill(log_server, signal.SIGKILL)
        own = tenants.db.create_store("own", raft_group="own")
        own.append("s", NewEvent("E"))  # its stream is created while a server is dead
        tenants.wait_for_each_store()
        shutil.rmtree(folder)
        tenants.cluster.begin("a").wait_until_ready()
        for store_id in tenants.written:
            until((folder / "stores" / store_id / "store.db").exists)
    tenants.check("a")
