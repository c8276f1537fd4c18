"""Without a confirmation from all nodes of a cluster, nothing reports data as erased."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.cli.fixtures import run_here
from tests.support.purging import begin_purge
from tests.support.replicated.nodes import replicate
from tests.support.server.tools import serving


@pytest.fixture
def node(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        shop = db.create_store("shop")
        shop.append("customer", NewEvent("Moved", {"name": "Ada"}))
        yield db


@pytest.fixture
def url(node: Any) -> Iterator[str]:
    with serving(node, local="own") as server:
        yield server.url("own")


def test_a_complete_scavenge_reports_that_the_cluster_keeps_the_bytes(node: Any) -> None:
    shop = node.store("shop")
    shop.save_subscription("late", select.everything, after=0)
    shop.delete_stream("customer")
    held = shop.scavenge(rewrite=True)
    assert (held.erased, held.kept_by_cluster) == (False, False)
    shop.remove_subscription("late")
    for rewrite in True, None, False:
        done = shop.scavenge(rewrite=rewrite)
        assert (done.erased, done.kept_by_cluster) == (False, True)


def test_the_command_line_reports_data_that_the_cluster_keeps(node: Any, url: str) -> None:
    node.store("shop").delete_stream("customer")
    said = run_here("store", "scavenge", "shop", "--url", url).err
    assert "A node may still have the removed data" in said
    [scavenged] = run_here("store", "scavenge", "shop", "--url", url, "--json").documents
    assert (scavenged["erased"], scavenged["kept_by_cluster"]) == (False, True)

    purge = "store", "remove", "shop", "--purge", "--missing-ok", "--url", url
    assert "is erased" not in run_here(*purge).out
    [removed] = run_here(*purge, "--json").documents
    assert (removed["purged"], removed["erased"]) == (True, False)


@pytest.mark.parametrize("from_trash", [False, True])
def test_the_audit_and_the_error_report_data_that_the_cluster_keeps(
    node: Any, from_trash: bool
) -> None:
    if from_trash:
        node.remove_store("shop")
    begin_purge(node, "shop", missing_ok=True)
    last = list(node.audit(store_id="shop"))[-1]
    assert (last.type, last.json()["kept_by_cluster"]) == ("StoreErased", True)
    with pytest.raises(pyesdb.StoreNotFound, match="may not be erased"):
        node.get_store_status("shop")
