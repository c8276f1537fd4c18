"""A node whose directory was set back continues its backup, but a copy of the cluster does not."""

import shutil
from collections.abc import Mapping
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb.cluster.admin import status
from pyesdb.cluster.members import Member
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.packing import RECEIPTS, read_receipts
from pyesdb.engine.shipping.rejoining import may_rejoin
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.shipping import Site

Receipts = Mapping[str, Mapping[str, int] | None]


def ship_as(site: Site, names: str) -> dict[str, int]:
    """Let each of these nodes write a pack. Return the receipts of all of them."""
    for name in names:
        site.shipper.close()
        site.shipper = Shipper(node_of(site.db), site.url, name=name)
        site.write("acme", name)
    return read_receipts(node_of(site.db))


def may_continue(site: Site, others: Receipts, *, last_entry: int = 10**6) -> bool:
    node = node_of(site.db)
    cluster = Mock(
        catalog=node.catalog, **{"replication.fetch_last_entry.return_value": last_entry}
    )
    index, stores = site.shipper._view.refresh().index, site.shipper._rounds.stores
    return may_rejoin(cluster, "c", index, stores, lambda: others)


def test_a_majority_must_have_written_its_own_last_packs(site: Site) -> None:
    old, new = ship_as(site, "abc"), ship_as(site, "abc")
    assert may_continue(site, {"a": new, "b": new})
    assert may_continue(site, {"a": new, "b": new, "d": {}, "e": None})  # d has never shipped
    for other in old, {}, None:
        assert not may_continue(site, {"a": new, "b": other})
    assert not may_continue(site, {"a": new, "b": new, "d": None})
    assert not may_continue(site, {})


def test_a_cluster_that_lacks_changes_of_the_bucket_is_a_copy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = ship_as(site, "abc")
    ship_as(site, "c")
    assert not may_continue(site, {"a": old, "b": old}, last_entry=1)
    monkeypatch.setattr(node_of(site.db).catalog, "count", lambda: (1, 1))
    assert not may_continue(site, {"a": old, "b": old})


def reopen(site: Site, name: str) -> None:
    site.db = pyesdb.open(site.data, durability="os")
    site.shipper = Shipper(node_of(site.db), site.url, name=name)


def become_copy(site: Site, written: str) -> dict[str, int]:
    """Let node c ship to a store, then return to the state before. Return the receipts of then."""
    receipts, snapshot = ship_as(site, "abc"), site.data.with_name("snapshot")
    site.shipper.close()
    site.db.close()
    shutil.copytree(site.data, snapshot)
    reopen(site, "c")
    site.write(written, "original")
    site.shipper.close()
    site.db.close()
    shutil.rmtree(site.data)
    snapshot.rename(site.data)
    reopen(site, "a")
    return receipts


@pytest.mark.parametrize("written", ["acme", "new"])
def test_a_copy_with_more_but_other_entries_is_refused(site: Site, written: str) -> None:
    receipts = become_copy(site, written)
    for number in range(3):
        site.db.create_store(f"other-{number}")
        site.write("acme", "staging", ship=False)
    assert not may_continue(site, {"a": receipts, "b": receipts})


def test_a_copy_is_refused_after_its_other_node_has_shipped_a_base(site: Site) -> None:
    become_copy(site, "acme")
    site.write("acme", "staging")
    assert site.restored("acme")[-1] == "staging"
    receipts = read_receipts(node_of(site.db))
    assert not may_continue(site, {"a": receipts, "b": receipts})


def test_the_original_may_have_entries_that_are_not_shipped(site: Site) -> None:
    receipts = ship_as(site, "abc")
    for text in "xy":
        site.write("acme", text, ship=False)
    assert may_continue(site, {"a": receipts, "b": receipts})


@pytest.mark.parametrize(("twice", "receipts"), [("b", {"s": 1}), ("c", None)])
def test_no_node_vouches_for_a_node_that_runs_twice(
    monkeypatch: pytest.MonkeyPatch, twice: str, receipts: dict[str, int] | None
) -> None:
    cluster = Mock(node="c", others=[Member("a", "127.0.0.1", 1, 2)])
    admin = status.ClusterAdmin(cluster, Mock(), Mock(), Mock())
    admin._ask_briefly = Mock(return_value={name: Mock(receipts={"s": 1}) for name in "ac"})
    monkeypatch.setattr(status, "find_duplicates", lambda *_: {twice: "it runs twice"})
    assert admin.collect_receipts() == {"a": receipts}


def test_the_node_continues_its_packs_once_its_cluster_vouches(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    ship_as(site, "c")
    snapshot = (site.data / RECEIPTS).read_bytes()
    ship_as(site, "c")
    site.shipper.close()
    (site.data / RECEIPTS).write_bytes(snapshot)
    site.shipper = Shipper(node_of(site.db), site.url, name="c")
    with pytest.raises(pyesdb.InvalidConfig):
        site.write("acme", "x")
    monkeypatch.setattr("pyesdb.engine.shipping.shipper.may_rejoin", lambda *_: True)
    site.write("acme", "y")
    monkeypatch.undo()
    ship_as(site, "c")
    assert (site.restored("acme"), site.window("acme").gaps) == (list("ccxyc"), ())
