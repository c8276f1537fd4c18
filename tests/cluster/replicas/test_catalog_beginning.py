"""How an empty node gets its catalog, which begins at a position that all nodes agree on."""

import shutil
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.cluster.join import join
from pyesdb.cluster.logs import catalog_log
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.members import cluster_of
from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.engine.store.health import Health
from tests.support.cluster.fixtures import SECRET, three
from tests.support.cluster.nodes import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program")]


def test_each_node_builds_the_same_catalog_from_the_catalog_log(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create, cluster = Replication.create, cluster_of("shop", "a", three(), SECRET)

    def as_in_a_new_cluster(self: Replication, *args: Any) -> Any:
        if args[:3] == ("$system", 0, 0):
            return catalog_log._make_catalog(self, cluster, [])
        return create(self, *args)

    monkeypatch.setattr(Replication, "create", as_in_a_new_cluster)
    monkeypatch.setattr(Nodes, "fetch", None)  # no node may depend on another one's file
    nodes = Nodes(data_dir)
    try:
        nodes.open()
        incarnation = nodes.databases[0].create_store("shop").info().incarnation
        assert incarnation > 1_000_000
        nodes.close()
        shutil.rmtree(data_dir / "b" / "stores" / "$system")
        nodes.open()
        nodes.catch_up()
        assert {db.store("shop").info().incarnation for db in nodes.databases} == {incarnation}
    finally:
        nodes.discard()


def test_an_empty_node_waits_for_a_slow_catalog(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    administer = EmbeddedDatabase.administer
    errors = [pyesdb.LeaderUnavailable("An election."), pyesdb.OutcomeUnknown("No answer.")]

    def fail_at_first(self: EmbeddedDatabase, *args: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return administer(self, *args, **options)

    monkeypatch.setattr(EmbeddedDatabase, "administer", fail_at_first)
    with join(cluster_of("shop", "a", three()[:1], SECRET), data_dir) as joined:
        assert not errors
        assert list(joined.database.list_stores()) == ["default"]


def test_an_empty_node_does_not_wait_for_a_halted_catalog(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[None] = []

    def halt(*_: Any) -> None:
        assert not attempts, "the node tried again"
        attempts.append(None)
        monkeypatch.setattr(Health, "is_halted", True)
        raise pyesdb.DiskFull("The disk is full.")

    monkeypatch.setattr(EmbeddedDatabase, "administer", halt)
    with (
        pytest.raises(pyesdb.DiskFull),
        join(cluster_of("shop", "a", three()[:1], SECRET), data_dir),
    ):
        pass
