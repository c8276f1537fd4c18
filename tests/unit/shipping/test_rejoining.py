"""A node whose directory was set back continues its backup, but a copy of the cluster does not."""

from __future__ import annotations

from collections.abc import Mapping
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping.packing import RECEIPTS, read_receipts
from pyesdb.engine.shipping.rejoining import is_in_original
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
    return is_in_original(cluster, site.shipper._view.refresh(), lambda: others)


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
    monkeypatch.setattr("pyesdb.engine.shipping.shipper.is_in_original", lambda *_: True)
    site.write("acme", "y")
    monkeypatch.undo()
    ship_as(site, "c")
    assert (site.restored("acme"), site.window("acme").gaps) == (list("ccxyc"), ())
