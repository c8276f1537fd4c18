"""A worker scans a complete report from its end, so the stores that may have work come last."""

import pytest

from pyesdb.model.calls.administration import ChangedStores
from pyesdb.model.calls.feeds import Pulled
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.server.calls.merged_feed import join
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.tenants import Tenants


def test_a_merged_report_ends_with_the_latest_changes_of_each_feed() -> None:
    feeds = [["a1", "a2", "a3"], [], ["c2", "c3"]]
    stores = [[WatchedStore(store_id, 1, "running") for store_id in feed] for feed in feeds]
    pulled = join([Pulled([], [], [], StoreReport(b"", True, part)) for part in stores])
    assert pulled is not None
    assert [store.store_id for store in pulled.report.stores] == ["a1", "a2", "c2", "a3", "c3"]


@pytest.mark.slow
def test_the_first_report_of_a_node_ends_with_its_awake_stores(nodes: Nodes) -> None:
    tenants = Tenants(nodes, ["t-awake"])
    nodes.databases[0].create_store("t-asleep")
    report = tenants.node().watch.report(ChangedStores("t-", (), b""), lambda _: True)
    assert [store.store_id for store in report.stores] == ["t-asleep", "t-awake"]
