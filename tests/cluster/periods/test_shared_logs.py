"""The reader and the sender of a shared stream, on real log servers."""

from typing import Any

import pytest

from pyesdb import NewEvent, WrongExpectedVersion
from pyesdb.cluster.logs.streams import has_first_leader
from pyesdb.embedded.database import node_of
from pyesdb.engine.log import parts
from pyesdb.engine.log.periods import FIRST
from tests.support.cluster.answers import to_info
from tests.support.cluster.copies import are_equal, copies
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
STORES = "shop", "bank", "mill"


def share(nodes: Nodes) -> Any:
    periods: list[Any] = [node_of(database).periods for database in nodes.databases]
    for each in periods:
        each.raft_group = "shared"
    return periods[0].records


def write(nodes: Nodes, size: int = 10) -> None:
    for database in nodes.databases:
        for store_id in STORES:
            database.store(store_id).append("s", NewEvent(store_id, "x" * size), timeout=60)
    until(lambda: all(are_equal(nodes, store_id) for store_id in STORES))


def test_stores_share_a_stream_through_an_election_and_a_restart(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "CACHED_BYTES", 0)
    records, logs = share(nodes), nodes.replications[0]
    for store_id in STORES:
        nodes.databases[0].create_store(store_id)
    nodes.catch_up()
    write(nodes, 100_000)
    (key,) = records.shared_streams()
    name = f"{nodes.prefix}-{key}"
    while has_first_leader(to_info(logs.streams.call_api("INFO", name))):
        logs.streams.call_api("LEADER.STEPDOWN", name)
        write(nodes)
    count = len(list(nodes.databases[0].store("shop").read("s")))

    nodes.close()
    nodes.open()
    records, logs = share(nodes), nodes.replications[0]
    write(nodes)
    assert records.shared_streams() == {key}
    assert not logs.shared.is_unusable(key)
    for store_id in STORES:
        store = nodes.databases[0].store(store_id)
        assert [event.type for event in store.read("s")] == [store_id] * (count + 3)
    shop = nodes.databases[0].store("shop").info().incarnation
    until(lambda: equals(logs.last_entry(shop), copies(nodes, "shop")[0][0]))

    entries: list[Any] = []  # a late replica, none of whose messages is cached
    logs.log("shop", shop, records.of(shop).current).start(0, 0, entries.extend)
    until(lambda: equals(len(entries), logs.last_entry(shop)))


def test_replacing_the_default_store_ends_the_log_period_of_the_old_store(nodes: Nodes) -> None:
    records, database = share(nodes), nodes.databases[0]
    database.create_store("shop").append("s", NewEvent("E", 1), timeout=60)
    database.remove_store("shop")
    default = database.store().info()
    until(lambda: FIRST not in records.of(default.incarnation).periods)
    with pytest.raises(WrongExpectedVersion):
        database.store().append("s", NewEvent("E", 1), expected=5, timeout=60)
    assert records.of(default.incarnation).current.stream in records.listed.streams
    database.recover_store("shop", as_=default.store_id)
    assert records.of(default.incarnation).current is None
