"""How a view and a fold join the packs of several nodes."""

from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import folding
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.shipping import Site


def continue_as(site: Site, name: str, *, is_home: bool = True) -> None:
    site.shipper.close()
    site.shipper = Shipper(node_of(site.db), site.url, name=name, is_home=lambda _: is_home)


def test_packs_of_different_nodes_are_restored_in_order(site: Site) -> None:
    for name, text in zip("cbaca", "vwxyz", strict=True):
        continue_as(site, name)
        site.write("acme", text)
    assert (site.restored("acme"), site.window("acme").gaps) == (list("vwxyz"), ())
    site.objects("pack.b.*")[-1].unlink()
    with pytest.raises(pyesdb.Corrupt):
        site.restored("acme")


def test_another_node_ships_the_entries_that_the_home_node_has_not_shipped(site: Site) -> None:
    site.write("acme", "a")
    continue_as(site, "other", is_home=False)
    with site.shipper.running():
        site.write("acme", "b", ship=False)
        site.shipper.flush(0, 60)
        assert site.restored("acme") == ["a"]
        site.clock.move(minutes=1)
        site.shipper.flush(0, 60)
        assert site.restored("acme") == ["a", "b"]


@pytest.mark.parametrize("last_shipper", ["single", "other"])
def test_a_restore_warns_if_another_node_shipped_a_pack_without_the_pending_changes(
    site: Site, last_shipper: str
) -> None:
    continue_as(site, last_shipper)
    site.write("default", "x", ship=False)
    site.write("acme", "a")
    continue_as(site, "other", is_home=False)
    time = site.write("acme", "b", ship=False)
    site.write("default", "y", ship=False)
    with site.shipper.running():  # later: with this clock, a round could have the time of "b"
        site.shipper.flush(site.window("default").incarnation, 60)
        assert (site.restored("default"), site.restored("acme", time)) == (["x", "y"], ["a"])
        assert site.warnings("acme", time)


def test_a_node_without_a_majority_reports_no_success(site: Site) -> None:
    site.write("acme", "a")
    site.clock.move(seconds=10)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_of(site.db), "replication", Mock(**{"stale_since.return_value": 1}))
        with pytest.raises(pyesdb.Unavailable, match="majority"):
            site.shipper.ship()
    status = operations.backup_status(site.db)
    assert (status.lag, bool(status.error)) == (10, True)


def test_concurrent_folds_lose_nothing(site: Site) -> None:
    def overtake() -> None:
        for text in "cd":  # twice, so that the first fold's index number is free again
            site.write("acme", text)
            site.shipper.fold()
        site.write("acme", "e")

    site.write("acme", "a")
    site.write("acme", "b")
    folding.fold(open_bucket(site.url, node_of(site.db).database), site.data, 10**12, overtake)
    site.write("acme", "f")
    assert (site.restored("acme"), site.window("acme").gaps) == (list("abcdef"), ())
