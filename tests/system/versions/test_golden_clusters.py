"""The directories of every released cluster open whole, and are migrated without a command.

`tests/support/golden/cluster.py` describes the directories.
"""

import json
import shutil
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.startup.cluster_version import MIN_VERSION
from pyesdb.engine.store.reader import open_file
from pyesdb.engine.store.reading.answers import read_machine_version
from pyesdb.operations.cluster import add_nodes, members
from tests.support.chaos.erasing import files_with
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import program
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Node, stop_together
from tests.support.cluster.writer import Writer
from tests.support.contract.deleting import is_deletion_a_conflict
from tests.support.golden.cluster import describe_store, unpack_cluster
from tests.support.golden.look import HERE, tokens
from tests.support.versions.fixtures import LATEST, Sources
from tests.support.waiting import equals, until
from tests.system.versions.test_cluster_directories import Mixed, wait_for_appends

__all__ = ["program"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program"), pytest.mark.timeout(600)]

Expected = dict[str, Any]


def long(*names: object) -> list[Any]:
    return [pytest.param(name, marks=pytest.mark.long) for name in names]


@pytest.fixture
def cluster(tmp_path: Path, sources: Sources) -> Iterator[Mixed]:
    """No node runs yet."""
    folder = tmp_path / "nodes"
    folder.mkdir()
    nodes = Mixed(folder, sources, ())
    yield nodes
    nodes.stop()


@pytest.fixture
def expected(cluster: Mixed, golden: str) -> Expected:
    """Give the nodes the directories that the test's parameter `golden` names."""
    return unpack_cluster(golden, cluster.folder)


def connect(cluster: Mixed, name: str) -> pyesdb.Database:
    return pyesdb.open(f"{cluster.url(name)}?consistency=linearizable", timeout=60)


def check_content(cluster: Mixed, expected: Expected, names: str = "abc") -> None:
    """These nodes return all that the release has stored."""
    for name in names:
        with connect(cluster, name) as db:
            for store_id, content in expected["stores"].items():
                assert describe_store(db.store(store_id)) == content, (name, store_id)
                assert str(db.get_store_status(store_id)) == expected["statuses"][store_id]
            assert [store.store_id for store in db.trash()] == ["trashed"]
            audit = [[event.type, event.stream] for event in db.audit()]
            assert audit[: len(expected["audit"])] == expected["audit"]
        with pyesdb.open(cluster.url(name).replace("//", f"//{expected['token']}@")) as db:
            assert db.store("awake").version("person") == 0
            with pytest.raises(pyesdb.AccessDenied):
                db.store("awake").append("person", NewEvent("Refused"))


def check_writes(cluster: Mixed, store_ids: list[str]) -> None:
    """Each store accepts an append through every node, and a command of version 5 or later."""
    for name in cluster.members:
        with connect(cluster, name) as db:
            for store_id in store_ids:
                db.store(store_id).append("new", NewEvent("E", name), timeout=60)
    with connect(cluster, "a") as db:
        for store_id in store_ids:
            store = db.store(store_id)
            store.delete_stream("new")
            store.recover_stream("new")
            assert [event.json() for event in store.read("new")] == list(cluster.members)
    cluster.write("created")
    cluster.check()


def read_file_version(cluster: Mixed, name: str, store_id: str) -> int:
    with open_file(cluster.folder / name / "stores" / store_id / "store.db") as reader:
        return read_machine_version(reader)


def drop_cursors(content: dict[str, Any]) -> dict[str, Any]:
    """A restored store has a new incarnation, and so other cursors."""
    streams = {
        name: [*stream[:-1], [event[:-1] for event in stream[-1]]]
        for name, stream in content["streams"].items()
        if isinstance(stream, list)
    }
    events = [event[:-1] for event in content["events"]]
    return {**content, "streams": streams, "events": events}


@pytest.mark.parametrize("golden", ["4", *long("2", "3", "5", "2-to-5", "6", "7")])
def test_a_released_cluster_opens_whole_and_accepts_writes(
    cluster: Mixed, expected: Expected
) -> None:
    cluster.run("today", "abc")
    assert cluster.machine() == MIN_VERSION
    check_content(cluster, expected)
    with connect(cluster, "b") as db:
        assert db.list_stores().keys() == expected["stores"].keys()
        until(lambda: equals(members(db).names("active"), {"a", "b", "c"}))
        first, second, *_ = expected["stores"]["sleeping"]["events"]
        with db.store("sleeping").follow(after=pyesdb.Cursor.parse(first[-1])) as follower:
            assert next(follower).position == second[0]
        with pytest.raises(pyesdb.StoreFrozen):
            db.store("frozen").append("new", NewEvent("Refused"))
        db.thaw_store("frozen")
        assert describe_store(db.recover_store("trashed")) == expected["trashed"]
        assert db.store("sleeping").replay_parked("kept") == 1
        with db.store("sleeping").consume("kept", hidden=True) as consumer:
            while (event := consumer.get(0)) is not None:
                consumer.ack(event)
        assert db.store("sleeping").subscription_info("kept").lag == 0
    check_writes(cluster, [*expected["stores"], "trashed"])


@pytest.mark.parametrize("golden", long("2", "3", "4", "5"))
def test_stores_that_keep_their_version_are_backed_up(
    cluster: Mixed, expected: Expected, tmp_path: Path
) -> None:
    """The continuous backup begins before a store's raise, and its restore replays that entry."""

    def count_shipped_events(store_id: str) -> int | None:
        with pyesdb.open(":memory:") as target:
            try:
                operations.restore_store(target, store_id, url=url)
            except pyesdb.PyesdbError:
                return None
            return len(describe_store(target.store(store_id))["events"])

    url = (tmp_path / "bucket").as_uri()
    cluster.variables = [f"PYESDB_BACKUP_TO={url}", "PYESDB_BACKUP_ROUND=1s"]
    cluster.run("today", "abc")
    count = len(expected["stores"]["sleeping"]["events"])
    with connect(cluster, "a") as db:
        for store_id in "sleeping", "frozen":
            until(lambda store_id=store_id: equals(count_shipped_events(store_id), count))
            db.backup_store(store_id, tmp_path / store_id)
            if expected["machine"] > 2:  # no store sleeps at version 2
                assert read_file_version(cluster, "a", store_id) == expected["machine"]
            restored = db.restore_backup(
                tmp_path / store_id, as_=f"restored-{store_id}", frozen=False
            )
            assert drop_cursors(describe_store(restored)) == drop_cursors(
                expected["stores"][store_id]
            )
        db.recover_store("trashed")
        db.backup_store("trashed", tmp_path / "trashed")
        with pyesdb.open(":memory:") as target:
            restored = target.restore_backup(tmp_path / "trashed")
            assert drop_cursors(describe_store(restored)) == drop_cursors(expected["trashed"])
        db.store("sleeping").append("new", NewEvent("E"), timeout=60)
        assert read_file_version(cluster, "a", "sleeping") == MIN_VERSION
    until(lambda: equals(count_shipped_events("sleeping"), count + 1))
    cluster.wait_for("verify")


@pytest.mark.parametrize("golden", long("2", "3", "4", "5"))
def test_stores_that_keep_their_version_are_erased(cluster: Mixed, expected: Expected) -> None:
    texts = "forgotten in sleeping", "person in frozen", "person in trashed", "person in single"
    assert all(files_with(text, cluster.folder) for text in texts)
    cluster.run("today", "abc")
    with connect(cluster, "a") as db:
        for store_id in "sleeping", "single":
            db.store(store_id).remove_subscription("kept")  # a scavenge keeps its events
        until(lambda: db.store("sleeping").scavenge(rewrite=True).erased)
        assert files_with("forgotten in sleeping", cluster.folder) == []
        db.remove_store("frozen", purge=True)
        db.erase_from_trash("trashed")
        for store_id in "frozen", "trashed":
            until(lambda store_id=store_id: operations.finish_erasure(db, store_id))
            assert files_with(f" in {store_id}", cluster.folder) == []
        db.update_store("single", allow_redaction=True)
        person = pyesdb.select.stream("person")
        db.store("single").redact(person, data={"name": None}, reason="a request")
        until(lambda: db.store("single").scavenge(rewrite=True).erased)
        assert files_with("person in single", cluster.folder) == []
        assert db.store("sleeping").stream_info("person").count == 1
        assert describe_store(db.store("awake")) == expected["stores"]["awake"]
    cluster.wait_for("verify")


@pytest.mark.parametrize("golden", long("2", "5"))
def test_the_raise_waits_for_a_missing_member(cluster: Mixed, expected: Expected) -> None:
    """The waiting nodes neither serve nor change a version. The member may return empty."""

    def is_waiting(node: Node) -> bool:
        assert "serving" not in node.said
        return "but node b does not answer. Restart all nodes together" in node.said

    nodes = [cluster.begin(name) for name in "ac"]
    until(lambda: all(map(is_waiting, nodes)))
    stop_together(nodes)
    for name, node in zip("ac", nodes, strict=True):
        assert "serving" not in node.said
        assert "Traceback" not in node.said
        assert read_file_version(cluster, name, "$system") == expected["machine"]

    nodes = [cluster.begin(name) for name in "ac"]
    until(lambda: all(map(is_waiting, nodes)))
    shutil.rmtree(cluster.folder / "b")
    cluster.run("today", "b")
    for node in nodes:
        node.wait_until_ready()
    assert cluster.machine() == MIN_VERSION
    check_content(cluster, expected)


@pytest.mark.parametrize("golden", long("2", "4"))
def test_empty_nodes_join_an_upgraded_cluster(cluster: Mixed, expected: Expected) -> None:
    """The catalog's log still names the old version. One node is added, and one is replaced."""
    cluster.run("today", "abc")
    with connect(cluster, "a") as db:
        until(lambda: equals(members(db).names("active"), {"a", "b", "c"}))
        cluster.members["d"] = Member("d", LOOPBACK, *free_ports(2))
        add_nodes(db, str(cluster.members["d"]))
        cluster.run("today", "d")
        until(lambda: equals(members(db).names("active"), {"a", "b", "c", "d"}))
    cluster.wait_for("status")
    check_content(cluster, expected, "d")
    cluster.running.pop("b").stop()
    shutil.rmtree(cluster.folder / "b")
    cluster.run("today", "b")
    assert "Restart all nodes" not in cluster.running["b"].said
    check_content(cluster, expected, "b")
    check_writes(cluster, ["sleeping", "awake"])


@pytest.mark.parametrize("golden", long("2", "4"))
def test_an_old_cluster_that_has_lost_its_logs_is_recovered(
    cluster: Mixed, expected: Expected
) -> None:
    """Node c has stopped first, so its catalog may be too old. It then exits, to copy another."""

    def is_healthy() -> bool:
        if nodes["c"].process.poll() is not None:
            assert "The catalog of this node is too old" in nodes["c"].said
            nodes["c"] = cluster.begin("c")
        return equals(run_here("cluster", "status", "--url", cluster.url("a")).code, 0)

    for name in cluster.members:
        shutil.rmtree(cluster.folder / name / "log")
    nodes = {name: cluster.begin(name) for name in cluster.members}
    for node in nodes.values():
        node.wait_until_ready()
    recover = "cluster", "recover", "--yes", "--url", cluster.url("a")
    until(lambda: equals(run_here(*recover).code, 0))
    until(is_healthy)
    check_content(cluster, expected)
    assert cluster.machine() == MIN_VERSION
    check_writes(cluster, ["sleeping", "awake"])


@pytest.mark.parametrize("golden", long("2", "6"))
def test_an_old_cluster_that_runs_the_latest_release_is_upgraded_node_by_node(
    cluster: Mixed, expected: Expected
) -> None:
    """Its operator never ran `cluster upgrade`. The first new node raises the version."""
    cluster.run(LATEST, "abc")
    assert cluster.machine() == 6  # the release's own minimum
    with connect(cluster, "a") as db:  # today's client decides under the rules of that version
        assert not is_deletion_a_conflict(db.create_store("decided"), "s")
    writer = Writer(cluster.address("abc"))
    try:
        wait_for_appends(writer)
        for name in cluster.members:
            cluster.run("today", name)
            assert cluster.machine() == MIN_VERSION
            wait_for_appends(writer)
    finally:
        writer.stop()
    cluster.check_appends_of(writer)
    check_content(cluster, expected)
    check_writes(cluster, ["sleeping", "awake"])


AS_LARGE = """
import sys
from pyesdb.cli.app import main
from pyesdb.cluster.admin import take_over

take_over.STREAMS_MAX = 0
main(sys.argv[sys.argv.index("serve"):])
"""
"""Runs a node that takes over its stores asleep, as it does with a large directory."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "is_large"),
    [(1, True), (2, True), (4, True), *((number, False) for number in (1, 2, 3, 5, 6, 7))],
)
def test_a_cluster_takes_over_the_directory_of_each_format(
    cluster: Mixed, number: int, is_large: bool
) -> None:
    with tarfile.open(HERE / f"format-{number}.tar.xz") as tar:
        tar.extractall(cluster.folder)
    (cluster.folder / "data").rename(cluster.folder / "a")
    expected = json.loads((HERE / f"format-{number}.json").read_text("utf-8"))
    wrapper = [sys.executable, "-c", AS_LARGE] if is_large else []
    first = cluster.begin("a", "--take-over", wrapper=wrapper)
    for node in first, cluster.begin("b"), cluster.begin("c"):
        node.wait_until_ready()
    cluster.wait_for("status")
    assert cluster.machine() == MACHINE_VERSION
    for name in cluster.members:
        with connect(cluster, name) as db:
            assert db.list_stores().keys() == expected["stores"].keys()
            assert tokens(db) == expected.get("tokens", [])
            for store_id, content in expected["content"].items():
                actual = describe_store(db.store(store_id))
                # The real clock has moved on, so `max_age` hides more events from the streams.
                for key in "events", "head", "versions", "snapshots", "tracked":
                    assert actual[key] == content[key], (name, store_id, key)
    check_writes(cluster, list(expected["stores"]))
