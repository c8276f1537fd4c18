"""How a view and a fold join the packs of several nodes."""

from __future__ import annotations

import pytest

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import folding
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.shipping import Site


def continue_as(site: Site, name: str, *, is_home: bool = True) -> None:
    site.shipper.close()
    site.shipper = Shipper(node_of(site.db), site.url, name=name, is_home=lambda _: is_home)


def test_packs_are_joined_in_the_order_in_which_nodes_saw_them(site: Site) -> None:
    for name, text in zip("cbaca", "vwxyz", strict=True):
        continue_as(site, name)
        site.write("acme", text)
    assert (site.restored("acme"), site.window("acme").gaps) == (list("vwxyz"), ())
    site.objects("pack.b.*")[-1].unlink()
    with pytest.raises(pyesdb.Corrupt):
        site.restored("acme")


def test_another_node_ships_what_the_home_has_not(site: Site) -> None:
    site.write("acme", "a")
    continue_as(site, "other", is_home=False)
    with site.shipper.running():
        site.write("acme", "b", ship=False)
        site.shipper.flush(0, 60)
        assert site.restored("acme") == ["a"]
        site.clock.move(minutes=1)
        site.shipper.flush(0, 60)
        assert site.restored("acme") == ["a", "b"]


def test_a_fold_that_is_overtaken_loses_nothing(site: Site) -> None:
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
