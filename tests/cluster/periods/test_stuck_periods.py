"""Stores whose replicas apply no entries leave their shared stream, and lose nothing."""

import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest

from pyesdb import NewEvent, Unavailable
from pyesdb.cluster.admin import lost_shared_streams
from pyesdb.cluster.admin.erasure import Erasure
from pyesdb.cluster.admin.status import ClusterAdmin, check_trash
from pyesdb.cluster.logs.comparison import choose_history
from pyesdb.cluster.remedies import Remedy
from pyesdb.cluster.upkeep import stuck_periods
from pyesdb.cluster.upkeep.trash import TrashScrubber
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.periods import LogRecord, Period
from pyesdb.engine.node.cluster.saved_periods import SavedPeriod
from pyesdb.engine.node.replicas.files import list_replicas
from pyesdb.model.calls.administration import ListCopies, SavePeriod
from pyesdb.model.results import CopyState
from tests.support.cluster import status
from tests.support.cluster.copies import are_equal
from tests.support.cluster.encrypted import (
    SHOP_KEY,
    files_with,
    saved_files,
    take_key,
    wait_for_data,
)
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.tenants import Tenants
from tests.support.purging import begin_erasure
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def wait_for_deletion(tenants: Tenants) -> None:
    until(lambda: tenants.key not in tenants.logs.streams.list_keys())


def lose_entries_and_key(tenants: Tenants, folder: Path, *data: Any) -> None:
    """As after a power cut: only the stream has the last events, and the keys are not mounted."""
    nodes = tenants.nodes
    nodes.close()
    for name in nodes.names:
        shutil.copytree(nodes.base / name / "stores" / "shop", folder / name)
    tenants.open()
    for value in data:
        nodes.databases[0].store("shop").append("s", NewEvent("E", value))
    nodes.close()
    for name in nodes.names:
        shutil.rmtree(nodes.base / name / "stores" / "shop")
        shutil.copytree(folder / name, nodes.base / name / "stores" / "shop")
        nodes.keys[name].clear()
    tenants.open()


def return_key(nodes: Nodes) -> None:
    for keys in nodes.keys.values():
        keys["shop"] = SHOP_KEY


def ruin(tenants: Tenants) -> None:
    """Damage all replicas of the store "shop"."""
    tenants.nodes.close()
    for file in tenants.nodes.base.glob("*/stores/shop/store.db"):
        content = file.read_bytes()
        file.write_bytes(content[:4096] + b"\x55" * (len(content) - 4096))
    tenants.open()


@pytest.mark.encryption
@pytest.mark.parametrize("meanwhile", ["nothing", "restart", "removal"])
def test_entries_of_a_store_without_its_key_are_saved_until_the_key_returns(
    keyed: Nodes, tmp_path: Path, meanwhile: str
) -> None:
    tenants, secret = Tenants(keyed), uuid4().hex
    lose_entries_and_key(tenants, tmp_path, secret, 2)
    if meanwhile == "removal":
        keyed.databases[0].remove_store("shop")
    tenants.retire()
    wait_for_deletion(tenants)
    assert [path[0] for path in saved_files(keyed.base)] == ["a", "b", "c"]
    assert files_with(secret, keyed.base.glob("*/saved")) == []
    tenants.append(1, "bank", "mill")
    if meanwhile == "restart":
        keyed.close()
        tenants.open()
    return_key(keyed)
    if meanwhile == "removal":
        for number, logs in enumerate(keyed.replications):
            TrashScrubber(tenants.node(number), logs.placement, Mock()).check()
        assert saved_files(keyed.base) == []
        keyed.databases[0].recover_store("shop")
    until(lambda: equals(saved_files(keyed.base), []))
    wait_for_data(keyed, [0, secret, 2])
    tenants.append(3, "shop")
    tenants.check([0, secret, 2, 3], "shop")


@pytest.mark.encryption
def test_a_period_is_not_deleted_until_every_node_has_saved_it(
    keyed: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants, refused = Tenants(keyed), list[None]()
    lose_entries_and_key(tenants, tmp_path, 1)

    def fail(*_: object) -> None:
        refused.append(None)
        raise Unavailable("The disk is full.")

    with monkeypatch.context() as patch:
        patch.setattr(tenants.node(2).saved_periods, "add", fail)
        tenants.retire()
        until(lambda: len(refused) > 6 or not tenants.record("shop").periods)
        assert "shop" in tenants.waiting()
    wait_for_deletion(tenants)
    assert len(saved_files(keyed.base)) == 3


@pytest.mark.encryption
def test_a_period_is_not_deleted_while_a_node_is_unresponsive(
    keyed: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants, surveys = Tenants(keyed), list[None]()
    lose_entries_and_key(tenants, tmp_path, 1)
    for closer in keyed.sleeping:

        def survey(stores: Any, real: Any = closer._survey) -> stuck_periods.Survey:
            surveys.append(None)
            replicas = real(stores).replicas
            for copies in replicas.values():
                copies.pop("c", None)
            return stuck_periods.Survey(replicas, {"c"})

        monkeypatch.setattr(closer._stuck, "_survey", survey)
    tenants.retire()
    until(lambda: len(surveys) > 30 or not tenants.record("shop").periods)
    assert "shop" in tenants.waiting()


@pytest.mark.encryption
def test_a_damaged_saved_period_is_not_applied(keyed: Nodes, tmp_path: Path) -> None:
    tenants = Tenants(keyed)
    lose_entries_and_key(tenants, tmp_path, 1)
    tenants.retire()
    wait_for_deletion(tenants)
    (file,) = keyed.base.glob("c/saved/*")
    content = bytearray(file.read_bytes())
    content[-20] ^= 1
    file.write_bytes(content)
    return_key(keyed)
    until(lambda: equals(saved_files(keyed.base), []))
    tenants.check([0, 1], "shop")


@pytest.mark.encryption
def test_a_node_without_the_key_copies_the_store_once_the_key_returns(keyed: Nodes) -> None:
    tenants = Tenants(keyed)
    take_key(keyed, "c")
    tenants.append(1, "shop")
    tenants.retire()
    wait_for_deletion(tenants)
    assert saved_files(keyed.base) == []
    return_key(keyed)
    until(lambda: are_equal(keyed, "shop"))
    wait_for_data(keyed, [0, 1])


@pytest.mark.encryption
def test_a_damaged_stream_is_kept_for_a_store_without_its_key(keyed: Nodes, tmp_path: Path) -> None:
    tenants = Tenants(keyed)
    lose_entries_and_key(tenants, tmp_path, 1)
    recovery = tenants.upkeep()._shared
    recovery._losses[tenants.key] = lost_shared_streams._LostStream()
    until(lambda: all(are_equal(keyed, store_id) for store_id in ("bank", "mill")))
    with pytest.raises(Unavailable, match=r"no replica of store shop has\. Give all nodes its key"):
        recovery._delete_stream(tenants.key)


@pytest.mark.encryption
def test_the_durable_replicas_include_an_open_file_without_its_key_but_no_missing_file(
    keyed: Nodes,
) -> None:
    del keyed.keys["c"]["shop"]
    store = keyed.databases[0].create_store("shop")
    store.append("s", NewEvent("E", 0))
    keyed.catch_up()
    a, _, c = map(node_of, keyed.databases)
    synced = ListCopies("shop", durable=True)
    assert list_replicas(a, synced)[0].chain
    del keyed.keys["a"]["shop"]
    assert not list_replicas(a, synced)[0].problem
    assert list_replicas(a, ListCopies("shop"))[0].cause == CopyState.NO_KEY
    assert list_replicas(c, synced) == []


def test_a_removed_store_with_damaged_replicas_releases_its_stream(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stuck_periods, "GRACE_S", 0.2)
    tenants = Tenants(nodes)
    ruin(tenants)
    nodes.databases[0].remove_store("shop")
    tenants.retire()
    wait_for_deletion(tenants)
    assert len(saved_files(nodes.base)) == 3
    begin_erasure(nodes.databases[0], "shop")
    until(lambda: equals(saved_files(nodes.base), []))


def test_a_trashed_store_is_reported_while_it_holds_a_stream(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stuck_periods, "GRACE_S", float("inf"))
    tenants = Tenants(nodes)
    ruin(tenants)
    nodes.databases[0].remove_store("shop")
    tenants.retire()
    until(lambda: tenants.waiting() <= {"shop"})
    incarnation = tenants.incarnations["shop"]
    (warning,) = status.of(nodes).describe_replicas("*").warnings
    assert f"shop in the trash prevents the deletion of shared stream {tenants.key}" in warning
    assert warning.endswith(Remedy.RELEASE_FROM_TRASH.format(store="shop", incarnation=incarnation))
    assert saved_files(nodes.base) == []
    begin_erasure(nodes.databases[0], "shop", incarnation)
    wait_for_deletion(tenants)
    tenants.append(1, "bank")


@pytest.mark.parametrize("last", [None, 3])
def test_a_trashed_store_without_any_file_is_named_while_it_holds_a_stream(
    last: int | None,
) -> None:
    records = Mock(**{"shared_streams.return_value": {"m1r3"}})
    records.of.return_value = LogRecord(periods=(Period("m1r3", 0),), last=last)
    arguments: Any = records, [("shop", 7)], {"a": [], "b": [], "c": []}
    records.listed.streams = ["m1r3"]
    assert list(check_trash(*arguments)) == []
    records.listed.streams = []
    (warning,) = check_trash(*arguments)
    assert warning.endswith(Remedy.RELEASE_FROM_TRASH.format(store="shop", incarnation=7))


def test_only_an_ended_period_in_a_shared_stream_is_saved(nodes: Nodes) -> None:
    tenants = Tenants(nodes)
    backend: Any = nodes.databases[0]._backend
    for request in SavePeriod(tenants.incarnations["shop"], 0), SavePeriod(-1, 0), SavePeriod(0, 0):
        with pytest.raises(Unavailable, match="no such period"):
            backend.administer(request)
    assert node_of(nodes.databases[0]).saved_periods.incarnations() == []


def test_recovery_chooses_no_history_while_a_node_lacks_the_key() -> None:
    old = CopyState("shop", 3, 4, "00", marks={4: b"old"})
    keyless = CopyState("shop", 3, 0, "", "no key", cause=CopyState.NO_KEY)
    assert choose_history("shop", 3, {"a": old, "b": old}).node
    assert not choose_history("shop", 3, {"a": old, "b": old, "c": keyless}).node


def test_a_period_is_not_ended_before_the_last_entry_of_a_replica(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants, closed = Tenants(nodes), list[Any]()
    monkeypatch.setattr(tenants.logs.shared, "close_period", lambda *period: closed.append(period))
    store, record = tenants.incarnations["shop"], tenants.record("shop")
    last, stuck = tenants.logs.last_entry(store), nodes.sleeping[0]._stuck
    for entry, closes in (last + 1, 0), (last, 1):
        stuck._end_period(
            store, record, record.periods[-1], {"b": CopyState("shop", store, entry, "")}
        )
        assert len(closed) == closes


def test_an_erasure_is_not_confirmed_while_saved_entries_remain(nodes: Nodes) -> None:
    tenants, unused = Tenants(nodes), Mock()
    node, store = tenants.node(), tenants.incarnations["shop"]
    erasure = Erasure(node, unused, tenants.logs, unused)
    node.saved_periods.add(SavedPeriod(store, 100, 101), [(0, b"")], lambda: True)
    erasure._check_saved_periods({store: 100})
    with pytest.raises(Unavailable, match="saved entries"):
        erasure._check_saved_periods({store: 101})


@pytest.mark.parametrize(("answering", "count"), [("ab", 0), ("abc", 1)])
def test_a_trashed_store_is_not_called_lost_while_its_host_is_silent(
    monkeypatch: pytest.MonkeyPatch, answering: str, count: int
) -> None:
    node, replication = Mock(), Mock()
    node.catalog.trash.return_value = [Mock(store_id="shop", incarnation=7)]
    records = node.periods.records
    records.shared_streams.return_value, records.listed.streams = {"m1r3"}, []
    records.stores_in.return_value = []
    records.of.return_value = LogRecord(periods=(Period("m1r3", 0),), last=3)
    replication.placement.hosts.return_value = ("c",)
    monkeypatch.setattr("pyesdb.cluster.admin.status.node_of", lambda _: node)
    admin = ClusterAdmin(Mock(), replication, Mock(), Mock())
    assert len(admin._list_sharing_warnings({}, {name: [] for name in answering})) == count
