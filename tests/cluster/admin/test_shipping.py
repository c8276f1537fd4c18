"""Continuous backup on three nodes."""

import signal
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cluster.nats.process import find_program
from pyesdb.operations.backup_catalog import identity_of
from pyesdb.operations.cluster import describe
from tests.support import lost_disks
from tests.support.cli.fixtures import run_here
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.options import chosen
from tests.support.purging import begin_purge
from tests.support.shipping import bucket_content, journal_content, texts_in
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_the_other_nodes_continue_the_continuous_backup_for_a_killed_node(
    cluster: Cluster, tmp_path: Path
) -> None:
    bucket, settings = tmp_path / "bucket", tmp_path / "pyesdb.toml"
    url, ids = bucket.as_uri(), [f"shop-{number}" for number in range(5)]
    settings.write_text('backup_round = "0.5s"\n')
    options = "--config", str(settings), "--backup-to", url
    nodes = {name: cluster.begin(name, *options) for name in "abc"}
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))

    with pyesdb.open(cluster.address("bc"), timeout=60) as db:
        until(lambda: operations.backup_windows(db))
        *stores, purged = map(db.create_store, [*ids, "purged"])
        until(
            lambda: equals(sum(bool(window.since) for window in operations.backup_windows(url)), 7)
        )
        purged.append("s", NewEvent("E", b"needle"))
        purged.delete_stream("s")
        until(lambda: purged.scavenge().erased)
        assert b"needle" not in journal_content(tmp_path)
        assert operations.erase_backups(db, "purged")
        for store in stores:
            store.append("s", NewEvent("E", b"before"))
        between = datetime.now(UTC)
        nodes["a"].stop(signal.SIGKILL)  # the node that folds
        for store in stores:
            store.append("s", NewEvent("E", b"after"))
        until(
            lambda: sum(w.until > between for w in operations.backup_windows(url) if w.until) >= 5
        )
        begin_purge(db, "purged")  # the killed node cannot confirm it
        until(lambda: operations.finish_backup_erasure(db, "purged"))
        assert not operations.restore_store(db, ids[1], at=datetime.now(UTC), as_="now").warnings
        operations.restore_store(db, ids[0], at=between, as_="earlier")
        assert texts_in(db.store("earlier")) == ["before"]
        until(lambda: any(window.since for window in operations.backup_windows(url, "earlier")))
    for name in "bc":
        nodes[name].stop()

    assert b"needle" not in bucket_content(bucket)
    assert not any(window.gaps for window in operations.backup_windows(url))
    with pyesdb.open(":memory:") as target:
        assert not operations.restore_database(target, url).errors
        assert [texts_in(target.store(id_)) for id_ in ids] == [["before", "after"]] * 5


def test_a_cluster_ships_before_a_set_back_and_freezes_copies(
    cluster: Cluster, tmp_path: Path
) -> None:
    url, settings = (tmp_path / "bucket").as_uri(), tmp_path / "pyesdb.toml"
    settings.write_text('backup_round = "2s"\n')
    nodes = [cluster.begin(name, "--config", str(settings), "--backup-to", url) for name in "abc"]
    for node in nodes:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.address("a"), timeout=60) as db:
        for name in "abc":  # some of these nodes do not ship their store
            store_id = f"shop-{name}"
            store = db.create_store(store_id)
            until(lambda id_=store_id: any(w.since for w in operations.backup_windows(url, id_)))
            db.update_store(store_id, max_events=9)
            store.save_subscription("payments", pyesdb.select.everything)
            store.append("s", NewEvent("E", b"wanted"))
            wanted = datetime.now(UTC)
            store.append("s", NewEvent("E", b"mistake"))
            with pyesdb.open(cluster.address(name), timeout=60) as other:
                operations.restore_store(other, store_id, at=wanted, replace=True)
                assert texts_in(other.store(store_id)) == ["wanted"]
                info = other.store(store_id).info()
                assert (info.status, info.config.max_events) == ("running", 9)
                assert other.copy_store(store_id, f"copy-{name}").info().status == "frozen"
                live = other.copy_store(store_id, f"live-{name}", frozen=False)
                live.append("s", NewEvent("E"))


def test_a_cluster_that_is_lost_just_after_a_set_back_keeps_the_tenant(
    cluster: Cluster, tmp_path: Path
) -> None:
    def has_base(incarnation: int) -> bool:
        return any(w.since for w in operations.backup_windows(url) if w.incarnation == incarnation)

    bucket, settings = tmp_path / "bucket", tmp_path / "pyesdb.toml"
    url = bucket.as_uri()
    settings.write_text('backup_round = "0.5s"\n')
    nodes = [cluster.begin(name, "--config", str(settings), "--backup-to", url) for name in "abc"]
    for node in nodes:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.address("a"), timeout=60) as db:
        db.create_store("acme").append("s", NewEvent("E", b"first"))
        until(lambda: any(window.since for window in operations.backup_windows(url, "acme")))
        for name in "bc":  # any node may ship the store
            with pyesdb.open(cluster.address(name), timeout=60) as other:
                other.store("acme").append("s", NewEvent("E", name.encode()))
                operations.restore_store(other, "acme", replace=True)
                incarnation = other.store("acme").info().incarnation
            until(partial(has_base, incarnation))
        (folder,) = bucket.glob("*/stores")
        incarnation = db.store("acme").info().incarnation
        for number in range(incarnation + 1, incarnation + 200):
            (folder / str(number)).touch()  # no base can be written below a file
        operations.restore_store(db, "acme", replace=True)
        until(lambda: operations.backup_windows(url, "acme")[-1].incarnation > incarnation)
        for node in nodes:
            node.stop(signal.SIGKILL)
    assert operations.backup_windows(url, "acme")[-1].since is None
    with pyesdb.open(":memory:") as target:
        report = operations.restore_database(target, url)
        assert not report.errors
        assert texts_in(target.store("acme")) == ["first", "b", "c"]
    assert any("before the set-back" in text for store in report.stores for text in store.warnings)


@pytest.mark.long
def test_each_state_of_the_bucket_recovers_the_tenants(cluster: Cluster, tmp_path: Path) -> None:
    settings = tmp_path / "pyesdb.toml"
    settings.write_text('backup_round = "0.5s"\n')
    options = "--config", str(settings), "--backup-to", (tmp_path / "bucket").as_uri()
    nodes = [cluster.begin(name, *options, wrapper=lost_disks.wrap(tmp_path)) for name in "abc"]
    for node in nodes:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.address("abc"), timeout=60) as db:
        lost_disks.run(db, tmp_path, chosen.seed or "1", times=1)


@pytest.mark.long
def test_a_node_with_other_settings_fails_both_statuses(cluster: Cluster, tmp_path: Path) -> None:
    settings = tmp_path / "pyesdb.toml"
    settings.write_text('backup_round = "0.5s"\nscavenge_every = "1d"\n')
    options = "--config", str(settings), "--backup-to", (tmp_path / "bucket").as_uri()
    nodes = [cluster.begin("a", *options), cluster.begin("b", *options), cluster.begin("c")]
    for node in nodes:
        node.wait_until_ready()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.store().append("s", NewEvent("E", b"before"))
        until(lambda: "scavenge_every (86400s on a, b; none on c)" in describe(db).settings_problem)
        assert "backup_to (file:" in describe(db).settings_problem
        until(lambda: "Node c does not ship" in operations.backup_status(db).error)
        nodes[2].stop()
        cluster.begin("c", *options).wait_until_ready()
        wait_until_healthy(cluster.url("a"))
        until(lambda: not operations.backup_status(db).error)
        assert texts_in(db.store()) == ["before"]
        assert {node.nats_version for node in describe(db).nodes} == {find_program()[1]}


@pytest.mark.long
def test_a_new_cluster_restores_the_end_of_the_chain(cluster: Cluster, tmp_path: Path) -> None:
    url, settings = (tmp_path / "bucket").as_uri(), tmp_path / "pyesdb.toml"
    for name in "first", "second":
        with pyesdb.open(tmp_path / name, durability="os") as db:
            if name == "second":
                operations.restore_database(db, url)
            db.create_store(name).append("s", NewEvent("E", name.encode()))
            operations.ship(db, url)
    settings.write_text('backup_round = "0.5s"\n')
    options = "--config", str(settings), "--backup-to", url
    for node in [cluster.begin(name, *options) for name in "abc"]:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    restore = "store", "restore", "--from", url, "--url", cluster.url("a")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        until(lambda: any(window.since for window in operations.backup_windows(db)))
        own = run_here(*restore, "--database", identity_of(db), "--dry-run")
        assert (own.code, "its backup has no events" in own.err) == (0, True), own
        for answer in run_here(*restore, "--dry-run"), run_here(*restore):
            assert (answer.code, "second" in answer.out) == (0, True), answer
        assert texts_in(db.store("second")) == ["second"]
