"""What a client sees on one node of what was written on another."""

import asyncio
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlsplit
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.logs.stream_log import StreamLog
from pyesdb.embedded.database import node_of
from pyesdb.projections import Projection
from pyesdb.projections.transactions.origin import Origin
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import quotas
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import wait_for_followers
from tests.support.server import tools
from tests.support.server.api import Shop, messages, ok, positions
from tests.support.server.http import http_client
from tests.support.server.proxy import through_proxy
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow


@pytest.fixture
def urls(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """The addresses of the nodes. All but the first apply entries late."""
    first = nodes.replications[0]._connection
    real = StreamLog._run_delivery

    def late(self: StreamLog, *args: Any) -> None:
        if self._connection is not first:
            time.sleep(0.1)
        real(self, *args)

    monkeypatch.setattr(StreamLog, "_run_delivery", late)
    with ExitStack() as stack:
        servers = [
            stack.enter_context(tools.serving(database, authenticate=lambda _: Identity("test")))
            for database in nodes.databases
        ]
        yield [server.url() for server in servers]


def test_a_default_read_sees_writes_acknowledged_on_another_node(urls: list[str]) -> None:
    with pyesdb.open(urls[0]) as here, pyesdb.open(urls[1]) as there:
        written = here.create_store("shop")
        read = there.store("shop")
        for number in range(10):
            written.append("s", NewEvent("E", number))
            found = list(read.read("s"))
            assert [event.json() for event in found] == [*range(number + 1)]


def test_a_lagging_node_answers_http_requests_like_the_others(urls: list[str]) -> None:
    ports = [urlsplit(url).port or 0 for url in urls]
    with http_client(ports[0]) as one, http_client(ports[1]) as two:
        here, there = Shop(one, "default"), Shop(two, "default")
        key = {"idempotency-key": "k"}
        ok(here.append("s", "E", headers=key))
        assert ok(there.append("s", "E", headers=key))["position"] == 1
        for path in ("/events", "/stream/events"):
            last = ok(here.append("s", "E"))["position"]
            assert positions(there.get(path, stream="s"))[-1] == last
            token = ok(here.append("s", "E"))["token"]
            found = there.get(path, stream="s", consistency="local", at_least=token)
            assert positions(found)[-1] == last + 1
            ok(here.append("s", "E"))
            cursor = here.get(path, stream="s", limit=1)["next"]
            found = there.get(path, stream="s", consistency="local", page=cursor)
            assert positions(found) == [*range(2, last + 3)]
        _other_routes_are_fresh(here, there)
        last = ok(here.append("s", "E"))["position"]
        with there.follow(after="end") as response:
            first = next(messages(response))
        assert (first["event"], first["data"]["position"]) == ("caught_up", last)


def _other_routes_are_fresh(here: Shop, there: Shop) -> None:
    ok(here.send("PUT", "/subscription", {"after": "end"}, name="n"))
    reads: list[tuple[str, str, Any, dict[str, str]]] = [
        ("GET", "/events/{last}", None, {}),
        ("GET", "/events/{last}/data", None, {}),
        ("GET", "/events", None, {"backwards": "true"}),
        ("POST", "/read", {}, {}),
        ("GET", "/stream", None, {"stream": "s"}),
        ("GET", "/streams", None, {}),
        ("GET", "/types", None, {}),
        ("POST", "/sql", {"sql": "SELECT count(*) FROM events"}, {}),
    ]
    for method, path, body, query in reads:
        target = path.format(last=ok(here.append("s", "E"))["position"])
        late, fresh = (shop.send(method, target, body, **query) for shop in (there, here))
        assert (late.status_code, late.content) == (200, fresh.content), path
    last = ok(here.append("s", "E"))["position"]
    assert there.get("/stats")["events"] == last
    ok(here.append("s", "E"))
    assert there.get("/subscription", name="n")["lag"] == len(reads) + 2
    ok(here.send("POST", "/subscription/reset", {"after": "end"}, name="n"))
    last = ok(here.append("s", "E"))["position"]
    assert positions(ok(there.send("POST", "/subscription/claim", name="n"))) == [last]


def test_a_read_without_a_confirmation_never_reports_an_unknown_outcome(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = nodes.databases[0].store()
    store.append("s", NewEvent("E"))
    queue: Any = node_of(nodes.databases[0]).runtime(store.id).queue

    def unanswered(command: Any, _timeout_s: float) -> None:
        raise pyesdb.OutcomeUnknown("the log has no leader", command_id=UUID(bytes=command.id))

    with monkeypatch.context() as patch:
        patch.setattr(queue, "submit", unanswered)
        with pytest.raises(pyesdb.LeaderUnavailable, match="cannot confirm"):
            store.read("s", consistency="linearizable")


def test_reads_that_wait_for_the_log_delay_no_others(
    urls: list[str], nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = 2 * quotas.THREADS
    wait_for_followers(nodes, "default")  # their entries would be counted below
    nodes.databases[0].store().append("s", NewEvent("E"))
    queue: Any = node_of(nodes.databases[0]).runtime("default").queue

    async def read() -> None:
        async with pyesdb.open_async(urls[0]) as db:
            store = db.store()
            assert await store.version("s") == 0
            with monkeypatch.context() as patch:
                patch.setattr(queue, "_build_batch", lambda: None)
                reads = [
                    asyncio.create_task(
                        store.read("s", consistency="linearizable", timeout=100).to_list()
                    )
                    for _ in range(count)
                ]
                await asyncio.to_thread(until, lambda: queue._queued_callers == count)
                assert len(await store.read("s", consistency="local").to_list()) == 1
            before = queue._applier.known.last_entry
            queue.follow()
            assert [len(events) for events in await asyncio.gather(*reads)] == [1] * count
            assert queue._applier.known.last_entry == before + 1

    asyncio.run(read())


def test_an_address_makes_all_reads_linearizable(urls: list[str]) -> None:
    address = f"{urls[1]}?consistency=linearizable"
    with pyesdb.open(urls[0]) as here, pyesdb.open(address) as there:
        written = here.create_store("shop")
        assert "shop" in there.list_stores()
        read = there.store("shop")
        counts: list[Callable[[], object]] = [
            lambda: len(list(read.read("s"))),
            lambda: len(list(read.read_all())),
            lambda: read.version("s") + 1,
            lambda: read.stats().events,
        ]
        for number, count in enumerate(counts, 1):
            written.append("s", NewEvent("E"))
            assert count() == number
        here.update_store("shop", description="new")
        assert read.info().config.description == "new"

        async def as_a_task() -> object:
            async with pyesdb.open_async(address) as db:
                store = db.store("shop")
                await store.version("s")
                await asyncio.to_thread(written.append, "s", NewEvent("E"))
                return await store.version("s")

        assert asyncio.run(as_a_task()) == len(counts)


def test_an_address_with_another_consistency_is_refused() -> None:
    with pytest.raises(pyesdb.InvalidTarget, match="local or linearizable, not 'strong'"):
        pyesdb.open("pyesdb://127.0.0.1:1?consistency=strong")


def test_a_client_reads_monotonically_after_it_switches_nodes(urls: list[str]) -> None:
    """Its reads say what it has seen, and the other node gets there first."""
    with pyesdb.open(urls[0]) as here, pyesdb.open(urls[2]) as there:
        written: Any = here.create_store("shop")
        read: Any = there.store("shop")
        for number in range(10):
            written.append("s", NewEvent("E", number))
            read._store().history.seen.entry = written._store().history.seen.entry
            assert len(list(read.read("s", consistency="local"))) == number + 1


@contextmanager
def stalled_until_head(nodes: Nodes, number: int, head: int) -> Generator[None]:
    """The node applies nothing until a projection has been told that its store ends at `head`."""
    stalled, was_read = nodes.replications[number]._connection, threading.Event()
    deliver, read_head = StreamLog._run_delivery, Origin.head

    def deliver_later(self: StreamLog, *args: Any) -> None:
        if self._connection is stalled:
            was_read.wait()
        deliver(self, *args)

    async def note_head(self: Origin) -> int:
        if (found := await read_head(self)) == head:
            was_read.set()
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StreamLog, "_run_delivery", deliver_later)
        patch.setattr(Origin, "head", note_head)
        try:
            yield
            assert was_read.is_set()
        finally:
            was_read.set()


def test_a_lagging_node_is_not_mistaken_for_another_history(
    urls: list[str], nodes: Nodes, tmp_path: Path
) -> None:
    projection = Projection("p")
    projection.on()(lambda tx, event: None)
    with (
        through_proxy(int(urls[0].rstrip("/").rpartition(":")[2])) as proxy,
        pyesdb.open(proxy.url) as moving,
        pyesdb.open(urls[0]) as here,
        pyesdb.open(urls[2]) as there,
    ):
        written, late = here.store(), there.store()
        late.stats()

        def append() -> pyesdb.Cursor:
            for _ in range(5):
                result = written.append("s", NewEvent("E"))
            return pyesdb.Cursor(result.token.incarnation, result.position)

        assert late.follow(after=append()).get(0) is None
        until(lambda: reaches(late.stats().position, 5))
        with stalled_until_head(nodes, 2, head=5):
            append()
            projection.catch_up(written, tmp_path / "model.db")
            assert projection.status(late, tmp_path / "model.db").lag == 0
        append()
        store = moving.store()
        store.append("s", NewEvent("E"))
        proxy.target = int(urls[2].rstrip("/").rpartition(":")[2])
        proxy.cut()
        assert store.append("s", NewEvent("E")).position == 17


def test_a_client_sees_its_changes_to_stores_after_it_switches_nodes(
    urls: list[str],
) -> None:
    """The other node learns later that a store was made, removed or recovered."""
    with pyesdb.open(urls[0]) as here, pyesdb.open(urls[2]) as there:

        def change() -> pyesdb.Database:
            connection: Any = there._backend
            connection.connection.catalog = cast(Any, here._backend).connection.catalog
            return there

        here.create_store("shop")
        change().store("shop").append("s", NewEvent("E"))
        here.remove_store("shop")
        assert "shop" not in change().list_stores()
        here.recover_store("shop")
        assert len(list(change().store("shop").read("s"))) == 1
