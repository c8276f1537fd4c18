"""In a cluster, each store's home feeds the worker."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, Unavailable, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching.feeds import FeedClient
from pyesdb.model.calls.administration import Pull
from pyesdb.model.calls.feeds import FeedRequest
from pyesdb.server.calls import home_feed
from tests.support.cluster.served import Served, reconfigure
from tests.support.waiting import equals, reaches, until
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow

CONSUMER = bytes(16)


class Shop:
    """Five nodes, with a client on node a, and with stores whose homes include node b."""

    def __init__(self, served: Served, db: Any, folder: Path) -> None:
        self.served, self.db = served, db
        self.hubs = {
            name: node_of(database).feeds
            for name, database in zip(served.nodes.names, served.nodes.databases, strict=True)
        }
        self.homes: dict[str, str] = {}
        while len(self.homes) < 4 or "b" not in self.homes.values():
            self.create(f"t-{len(self.homes)}")
        self.rig = rig = Harness(db, served.url(0), folder, is_async=False)
        self.worker = rig.worker()
        self.worker.consumer("notes", select.everything, ack_timeout=3600)(rig.note)
        self.worker.projection(rig.projection(), into=rig.into)

    def create(self, store_id: str) -> None:
        incarnation = self.db.create_store(store_id, raft_group="shared").info().incarnation
        self.homes[store_id] = self.served.nodes.replications[0].placement.hosts(incarnation)[0]
        self.served.nodes.catch_up()

    def list_feeders(self) -> dict[str, str]:
        """The names of the nodes that feed each store."""
        feeds = [(name, feed) for name, hub in self.hubs.items() for feed in hub.feeds]
        return {id_: "".join(name for name, f in feeds if f.serves(id_)) for id_ in self.homes}

    def list_nodes(self) -> str:
        """The nodes that divide the worker's feed."""
        return "".join(sorted(name for feed in self.hubs["a"].feeds for name in feed.request.nodes))

    def handle_events(self) -> None:
        """Append to each store, and wait for the consumer and the projection."""
        heads = {id_: self.db.store(id_).append("s", NewEvent("E")).position for id_ in self.homes}
        self.rig.until(lambda: heads.items() <= set(self.rig.handled))
        self.rig.until(lambda: reaches([*map(self.rig.count, heads)], [*heads.values()]))

    def open_feed(self) -> list[str] | None:
        """Open a feed without a worker, and return the stores of its first report."""
        opens = FeedRequest("t-", (), b"", b"", None)
        pulled = self.db._backend.administer(Pull(CONSUMER, [], opens))
        return pulled and sorted(store.store_id for store in pulled.report.stores)

    def pull(self) -> Any:
        return self.db._backend.administer(Pull(CONSUMER, []))


@pytest.fixture
def shop(served: Served, tmp_path: Path) -> Iterator[Shop]:
    served.divide_feeds()
    with pyesdb.open(served.url(0), timeout=60) as db:
        yield Shop(served, db, tmp_path)


@pytest.fixture
def b_fails(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Event:
    """While this is set, the answers of node b are lost, together with their claims."""
    fails, pull = Event(), FeedClient.pull

    def pull_or_fail(client: FeedClient, request: Pull) -> Any:
        answer = pull(client, request)
        if fails.is_set() and client._hub is shop.hubs["b"]:
            raise Unavailable("The node has failed.")
        return answer

    monkeypatch.setattr(FeedClient, "pull", pull_or_fail)
    return fails


def test_only_its_home_feeds_a_store(shop: Shop) -> None:
    with shop.rig.running(shop.worker):
        shop.handle_events()
        shop.create("t-new")
        for _ in range(3):
            shop.handle_events()
        shop.rig.until(lambda: equals(shop.list_feeders(), shop.homes))
        registry = shop.hubs["a"].workers  # it has the reports on the other nodes' stores, too
        shop.rig.until(
            lambda: reaches(len(registry.describe(None).workers[0].stores), len(shop.homes))
        )
    assert len(shop.rig.handled) == len(set(shop.rig.handled))
    assert not any(hub.feeds for hub in shop.hubs.values())


def test_a_feed_continues_without_a_failed_node_until_it_returns(
    shop: Shop, b_fails: Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(home_feed, "RETURN_S", 1.0)
    monkeypatch.setattr(home_feed, "RETURN_MAX_S", 1.0)
    with shop.rig.running(shop.worker):
        for _ in range(2):
            shop.handle_events()
        b_fails.set()
        shop.handle_events()
        shop.rig.until(lambda: equals(shop.list_nodes(), "acde"))
        b_fails.clear()
        shop.rig.until(lambda: equals(shop.list_feeders(), shop.homes))
        shop.handle_events()


def test_a_first_report_lists_each_store_once_or_is_withheld(shop: Shop, b_fails: Event) -> None:
    stores = sorted(shop.homes)
    assert (shop.open_feed(), shop.list_nodes()) == (stores, "abcde")
    b_fails.set()
    assert shop.open_feed() is None
    assert (shop.open_feed(), shop.list_nodes()) == (stores, "acde")


def test_a_node_that_divides_no_feeds_is_left_out(shop: Shop) -> None:
    stores = sorted(shop.homes)
    reconfigure(shop.served.servers[1].app, feeders=None)
    with pyesdb.open(shop.served.url(0), timeout=60) as shop.db:
        assert (shop.open_feed(), shop.list_nodes()) == (stores, "acde")


def test_a_feed_ends_if_an_id_is_reused_or_a_node_is_silent(shop: Shop) -> None:
    assert shop.open_feed()
    with suppress(pyesdb.ErasureUnconfirmed):  # these nodes have no task that confirms it
        shop.db.remove_store("t-0", purge=True)
    shop.create("t-0")
    until(lambda: shop.pull() is None)
    assert shop.open_feed() == sorted(shop.homes)
    assert shop.pull() is not None
    reconfigure(shop.served.servers[0].app, feeders=lambda: {"a": None})
    until(lambda: shop.pull() is None)
    assert (shop.open_feed(), shop.list_nodes()) == (sorted(shop.homes), "")


def test_a_node_with_a_halted_catalog_divides_no_feed(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would end each divided feed at once, and its worker would list all stores without end."""
    system = node_of(shop.served.nodes.databases[0]).system
    assert shop.open_feed()
    with monkeypatch.context() as patch:
        patch.setattr(system.applier, "deliver", Mock(side_effect=pyesdb.DiskFull("No space.")))
        shop.served.nodes.databases[1].create_store("other")
        until(lambda: system.health.is_halted and shop.pull() is None)
        assert shop.open_feed() == sorted(shop.homes)
        shop.hubs["a"].check(time.monotonic())
        assert shop.pull() is not None
