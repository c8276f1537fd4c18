"""The directories of a released cluster open today, node by node or all at once."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.cluster import file_states
from pyesdb.operations import restore_store
from pyesdb.operations.cluster import describe
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET, program  # noqa: F401  (a fixture)
from tests.support.cluster.serving import Cluster, Node
from tests.support.cluster.writer import Writer
from tests.support.kurrent.overlapping import post_numbers
from tests.support.server.api import Shop, ok, positions, problem
from tests.support.server.http import http_client
from tests.support.versions.fixtures import BEFORE_THIS_FORMAT, LATEST, Sources, Start, rare, slow
from tests.support.waiting import equals, reaches, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program"), pytest.mark.timeout(400)]


class Mixed(Cluster):
    """Three nodes, each of any version, and what was acknowledged to their client."""

    def __init__(self, folder: Path, sources: Sources, variables: Sequence[str]) -> None:
        super().__init__(folder)
        self._sources, self.variables = sources, variables
        self.running: dict[str, Node] = {}
        self.written: dict[str, list[str]] = {}

    def wrapper(self, version: str) -> list[str]:
        return ["env", f"PYTHONPATH={self._sources(version)}", *self.variables]

    def run(self, version: str, names: str) -> None:
        """Stop these nodes if they run, and start them with that version."""
        for name in names:
            if name in self.running:
                self.running[name].stop()
        self.running |= {name: self.begin(name, wrapper=self.wrapper(version)) for name in names}
        for name in names:
            self.running[name].wait_until_ready()
        self.wait_for("status")

    def wait_for(self, command: str) -> None:
        end = time.monotonic() + 120
        while (answer := run_here("cluster", command, "--json", "--url", self.url("a"))).code:
            assert time.monotonic() < end, json.dumps(answer.documents) + answer.err
            time.sleep(0.2)

    def write(self, step: str) -> None:
        """Through every node, create a store and append to all that there are."""
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                db.create_store(f"{step}-{name}")
                self.written[f"{step}-{name}"] = []
                for store_id, types in self.written.items():
                    db.store(store_id).append("s", NewEvent(f"{step}-{name}"))
                    types.append(f"{step}-{name}")

    def check(self) -> None:
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                for store_id, types in self.written.items():
                    events = db.store(store_id).read("s", consistency="linearizable")
                    assert [event.type for event in events] == types
        self.wait_for("verify")

    def check_appends_of(self, writer: Writer) -> None:
        """Every node has each acknowledged event once, in its order."""
        for name in self.members:
            with pyesdb.open(self.url(name), timeout=60) as db:
                for store_id, numbers in writer.stored.items():
                    events = db.store(store_id).read("s", consistency="linearizable")
                    assert [event.json() for event in events] == numbers != []

    def machine(self) -> int | None:
        with pyesdb.open(self.url("a"), timeout=60) as db:
            return describe(db).machine


@pytest.fixture
def variables() -> Sequence[str]:
    """The environment of all nodes."""
    return ()


@pytest.fixture
def cluster(
    tmp_path: Path, sources: Sources, release: str, variables: Sequence[str]
) -> Iterator[Mixed]:
    """Each test has the parameter `release`, and may override `variables`."""
    made = Mixed(tmp_path, sources, variables)
    try:
        made.run(release, "abc")
        made.write("released")
        yield made
    finally:
        made.stop()


def wait_for_appends(writer: Writer) -> None:
    written = len(writer.stored["shop-0"])
    until(lambda: len(writer.stored["shop-0"]) > written + 5)


def defer_one(store: pyesdb.Store) -> None:
    with store.consume("sub") as consumer:
        consumer.defer(consumer.get(60), until=timedelta(days=1))


def post_through_every_node(cluster: Mixed, numbers: list[int]) -> None:
    for member in cluster.members.values():
        with http_client(member.port, SECRET, "/api/v1/stores/released-b") as client:
            ok(post_numbers(client, numbers))


def read_through_every_node(cluster: Mixed, store_id: str) -> None:
    """A node of today sends columns, which a released node forwards, and the other way round."""
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store(store_id).append("long", [NewEvent("E", number) for number in range(1000)])
    for name in cluster.members:
        with pyesdb.open(cluster.url(name), timeout=60) as db:
            assert [event.json() for event in db.store(store_id).read("long")] == [*range(1000)]


def forward_to_a_released_node(cluster: Mixed) -> None:
    """Only node a runs today's version. It forwards the calls for a store of another node."""
    with http_client(cluster.members["a"].port, SECRET) as client:
        shops = [Shop(client, f"single-{number}") for number in range(3)]
        for shop in shops:
            ok(shop.send("PUT", "", {"replicas": 1}))
        states = [ok(client.get("/cluster", params={"stores": shop.id})) for shop in shops]
        shop = shops[[state["stores"][0]["hosts"] == ["a"] for state in states].index(False)]
        ok(shop.append("s", "E"))
        assert positions(shop.get("/events")) == [1]
        for answer in shop.send("GET", "/types"), shop.send("POST", "/sql", {"sql": "SELECT 1"}):
            assert "Upgrade pyesdb there" in problem(answer, 500, "newer_format")["detail"]
        read_through_every_node(cluster, shop.id)
        while states[-1]["stores"][0]["hosts"] != ["a"]:  # a hash chooses the node
            assert len(shops) < 50
            shops.append(shop := Shop(client, f"single-{len(shops)}"))
            ok(shop.send("PUT", "", {"replicas": 1}))
            states.append(ok(client.get("/cluster", params={"stores": shop.id})))
        read_through_every_node(cluster, shops[-1].id)
        for shop in shops:
            assert shop.send("DELETE", "", purge="true").is_success


@pytest.mark.parametrize(
    "release",
    [LATEST, slow("a22f5762"), rare(BEFORE_THIS_FORMAT), rare("4356f45f"), rare("c22b414e")],
)
def test_all_nodes_are_stopped_and_upgraded(cluster: Mixed, release: str) -> None:
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        cursor = db.store("released-a").read("s").to_list()[0].cursor
    cluster.run("today", "abc")
    cluster.write("upgraded")
    cluster.check()
    with (
        pyesdb.open(cluster.url("b"), timeout=60) as db,
        db.store("released-a").follow(after=cursor) as follower,
    ):
        assert next(follower).type == "released-b"

    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        store = db.store("released-a")
        store.save_subscription("sub", pyesdb.select.everything)
        if release == "a22f5762":
            with pytest.raises(pyesdb.NewerFormat, match="pyesdb cluster upgrade"):
                defer_one(store)
        cluster.wait_for("upgrade")
        assert cluster.machine() == MACHINE_VERSION
        defer_one(store)
        assert store.subscription_info("sub").deferred == 1
    cluster.check()


@pytest.mark.parametrize(
    "variables",
    [
        pytest.param([], id="own", marks=pytest.mark.slow),
        pytest.param(["PYESDB_RAFT_GROUP=shared"], id="shared", marks=pytest.mark.long),
        pytest.param(["PYESDB_MAX_AWAKE_STORES=0"], id="sleeping", marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("release", [LATEST, rare(BEFORE_THIS_FORMAT), rare("c22b414e")])
def test_a_release_is_upgraded_node_by_node_under_load(cluster: Mixed, release: str) -> None:
    """Node a is rolled back once. No append fails, and no acknowledged event is lost."""
    before = cluster.machine()
    is_older_format = release != LATEST
    assert (before < MACHINE_VERSION) == is_older_format
    writer = Writer(cluster.address("abc"))
    try:
        wait_for_appends(writer)
        for version, name in ("today", "a"), ("today", "b"), (release, "a"), ("today", "c"):
            cluster.run(version, name)
            cluster.write(f"with-{version}-{name}")
            wait_for_appends(writer)
        if is_older_format:  # the command is unavailable until b has heard from the restarted c
            upgrade = "cluster", "upgrade", "--url", cluster.url("b")
            until(lambda: equals(run_here(*upgrade).code, 4))
        cluster.run("today", "a")
        assert cluster.machine() == before
        cluster.wait_for("upgrade")
        assert cluster.machine() == MACHINE_VERSION
        cluster.write("upgraded")
        wait_for_appends(writer)
    finally:
        writer.stop()
    cluster.check()
    cluster.check_appends_of(writer)

    if is_older_format:
        cluster.running.pop("c").stop()
        released = cluster.begin("c", wrapper=cluster.wrapper(release))
        assert released.process.wait() != 0
        assert "NewerFormat" in released.said


@pytest.mark.long
@pytest.mark.parametrize("release", [LATEST, BEFORE_THIS_FORMAT, "c22b414e"])
def test_a_cluster_and_its_backups_can_be_downgraded_to_a_release(
    cluster: Mixed, start: Start, tmp_path: Path, release: str
) -> None:
    """Until `cluster upgrade`, today's nodes write only what the release can read."""
    backup, url = str(tmp_path / "backup"), (tmp_path / "bucket").as_uri()
    cluster.variables = [f"PYESDB_BACKUP_TO={url}", "PYESDB_BACKUP_ROUND=1s"]
    cluster.run("today", "abc")
    cluster.write("today")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.backup_store("today-a", backup)
    process, types = start(release), cluster.written["today-a"]
    process("from pyesdb.operations import restore_store")

    def restored(call: str) -> list[str]:
        process(
            f"with open(':memory:') as db: {call}; events = list(db.store('today-a').read('s'))"
        )
        return process("[event.type for event in events]")

    def is_shipped() -> bool:
        with suppress(pyesdb.PyesdbError), pyesdb.open(":memory:") as db:
            restore_store(db, "today-a", url=url)
            return reaches(db.store("today-a").version("s"), len(types) - 1)
        return False

    until(is_shipped)
    assert restored(f"db.restore_backup({backup!r})") == types
    assert restored(f"restore_store(db, 'today-a', url={url!r})") == types
    cluster.run(release, "abc")
    cluster.write("returned")
    cluster.check()


@pytest.mark.long
@pytest.mark.parametrize("release", [LATEST, BEFORE_THIS_FORMAT, "c22b414e", "a22f5762"])
def test_nodes_are_upgraded_one_by_one_and_one_is_downgraded(cluster: Mixed, release: str) -> None:
    for version, name in ("today", "a"), ("today", "b"), ("today", "c"), (release, "b"):
        cluster.run(version, name)
        cluster.write(f"on-{version}-{name}")
        (cluster.folder / name / file_states.FILE).touch()  # a cache that a22f5762 does not know
        if (release, name) == ("a22f5762", "a"):
            forward_to_a_released_node(cluster)
    cluster.check()
    cluster.running.pop("b").stop()
    shutil.rmtree(cluster.folder / "b")
    cluster.run(release, "b")  # it copies all stores from nodes of today
    cluster.write("copied")
    cluster.check()


@pytest.mark.long
@pytest.mark.parametrize("release", ["a22f5762"])
def test_a_subscription_continues_while_the_nodes_are_upgraded(cluster: Mixed) -> None:
    """Nodes of both versions must apply its claims and nacks alike."""

    def consume_through_every_node() -> None:
        for name in cluster.members:
            with pyesdb.open(cluster.url(name), timeout=60) as db:
                store = db.store("released-a")
                store.append("t", [NewEvent("Wanted")] * 2)
                with store.consume("sub") as consumer:
                    consumer.nack(consumer.get(60), "retry", delay=0)
                    consumer.nack(consumer.get(60), "park")
                assert store.replay_parked("sub") == 1
                with store.consume("sub") as consumer:
                    consumer.ack([consumer.get(60), consumer.get(60)])
                assert store.subscription_info("sub").lag == 0
        cluster.check()

    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store("released-a").save_subscription("sub", pyesdb.select.event_type("Wanted"))
    cluster.run("today", "ab")
    consume_through_every_node()
    assert run_here("cluster", "upgrade", "--url", cluster.url("a")).code == 4
    cluster.run("today", "c")
    cluster.wait_for("upgrade")
    consume_through_every_node()
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        db.store("released-a").append("t", NewEvent("Wanted"))
        defer_one(db.store("released-a"))

    cluster.running.pop("c").stop()
    released = cluster.begin("c", wrapper=cluster.wrapper("a22f5762"))
    assert released.process.wait() != 0
    assert "NewerFormat" in released.said
    assert "has format 6, this pyesdb knows 1: upgrade pyesdb" in released.said
    cluster.run("today", "c")
    cluster.check()


@pytest.mark.long
@pytest.mark.parametrize("release", ["a22f5762"])
def test_stores_sleep_only_after_the_upgrade(
    cluster: Mixed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes are upgraded under load, and their streams become first periods."""

    def asleep() -> list[bool]:
        with pyesdb.open(cluster.url("a"), timeout=60) as db:
            return [store.asleep for store in describe(db, "[a-z]*").stores]

    writer = Writer(cluster.address("abc"))
    today = cluster.wrapper("today")
    released = cluster.wrapper("a22f5762")
    sleepy = {"today": [*today, "PYESDB_MAX_AWAKE_STORES=0"], "a22f5762": released}
    monkeypatch.setattr(cluster, "wrapper", sleepy.get)
    try:
        for name in "abc":
            cluster.run("today", name)
        assert not any(asleep())
        cluster.wait_for("upgrade")
        written = len(writer.stored["shop-0"])
        until(lambda: any(asleep()) and len(writer.stored["shop-0"]) > written + 5)
    finally:
        writer.stop()
    until(lambda: all(asleep()))
    cluster.write("woken")
    cluster.check()
    cluster.check_appends_of(writer)


@pytest.mark.long
@pytest.mark.parametrize("release", ["4356f45f"])
def test_a_cluster_with_sleeping_stores_is_upgraded_node_by_node(cluster: Mixed) -> None:
    """A client appends throughout. One node is rolled back before the version is raised."""
    writer = Writer(cluster.address("abc"))
    try:
        for version, name in ("today", "a"), ("today", "b"), ("today", "c"), ("4356f45f", "b"):
            with pyesdb.open(cluster.url(name), timeout=60) as db:  # this ends the store's period
                until(lambda: db.store("released-a").scavenge(rewrite=True).erased)
                assert describe(db, "released-a").stores[0].asleep
            cluster.run(version, name)
            cluster.write(f"with-{version}-{name}")
            post_through_every_node(cluster, [1, 2])
    finally:
        writer.stop()
    cluster.check()
    cluster.check_appends_of(writer)

    cluster.run("today", "b")
    cluster.wait_for("upgrade")
    cluster.write("upgraded")
    for batch in [1, 2], [3], [3, 4]:
        post_through_every_node(cluster, batch)
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        assert [event.json() for event in db.store("released-b").read("cloudevents")] == [
            1,
            2,
            3,
            4,
        ]
    cluster.check()


@pytest.mark.long
@pytest.mark.parametrize("release", ["4356f45f"])
def test_stores_share_streams_only_after_the_upgrade(
    cluster: Mixed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client appends throughout."""

    def sharing() -> set[str]:
        with pyesdb.open(cluster.url("a"), timeout=60) as db:
            return {store.store_id for store in describe(db).stores if store.shared_stream}

    today = [*cluster.wrapper("today"), "PYESDB_RAFT_GROUP=shared"]
    monkeypatch.setattr(cluster, "wrapper", lambda _: today)
    writer = Writer(cluster.address("abc"))
    try:
        for name in "abc":
            assert run_here("store", "config", "released-a", "--url", cluster.url("a")).code == 0
            cluster.run("today", name)
        cluster.write("restarted")
        assert not sharing()
        cluster.wait_for("upgrade")
        until(lambda: sharing() >= writer.stored.keys())
        wait_for_appends(writer)
    finally:
        writer.stop()
    cluster.write("sharing")
    cluster.check()
    cluster.check_appends_of(writer)


@pytest.mark.parametrize("release", [BEFORE_THIS_FORMAT])
def test_replicas_agree_on_expiry_and_conditions_beside_a_released_node(cluster: Mixed) -> None:
    def expire_and_conflict(store_id: str) -> None:
        with pyesdb.open(cluster.url("a"), timeout=60) as db:
            store = db.create_store(store_id, max_age=1)
            store.append("own", [NewEvent("Common" if n % 50 else "Rare") for n in range(400)])
            store.append_many([pyesdb.Append(f"s{n}", NewEvent("E")) for n in range(1100)])
            store.set_stream_metadata("own", max_age=2)
            rare = pyesdb.select.stream("own") & pyesdb.select.event_type("Rare")
            with pytest.raises(pyesdb.ConditionFailed) as failure:
                store.append("s", NewEvent("E"), condition=pyesdb.AppendCondition(rare))
            matches.append(failure.value.position)
            expired_at = store.stream_info("own").updated.timestamp() + 2
        until(lambda: time.time() > expired_at)
        with pyesdb.open(cluster.url("b"), timeout=60) as db:  # its first read proposes the expiry
            store = db.store(store_id)
            until(lambda: store.stream_info("own").count + store.stream_info("s1099").count == 0)
        cluster.wait_for("verify")

    matches: list[int] = []
    cluster.run("today", "ab")
    expire_and_conflict("mixed")
    cluster.run("today", "c")
    cluster.wait_for("upgrade")
    expire_and_conflict("upgraded")
    assert matches == [351, 1]  # the stream is walked backwards, and the type forwards
