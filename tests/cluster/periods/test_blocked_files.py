"""One thread applies all stores, so a store whose file blocks must not keep that thread."""

import threading
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from tests.support.cluster.nodes import Nodes

pytestmark = pytest.mark.slow


def test_a_blocked_file_delays_no_other_store(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, _ = nodes.databases
    for store_id in "blocked", "shop":
        first.create_store(store_id)
    blocked, shop = second.store("blocked"), second.store("shop")
    applier = node_of(second).runtime("blocked").applier
    deliver, entered, gate = type(applier).deliver, threading.Event(), threading.Event()

    def block(self: Any, entry: Any) -> Any:
        if self is applier:
            entered.set()
            gate.wait()
        return deliver(self, entry)

    monkeypatch.setattr(type(applier), "deliver", block)
    try:
        first.store("blocked").append("s", NewEvent("E"))
        entered.wait()
        shop.append("s", NewEvent("E"))
        assert shop.exists("s")
    finally:
        gate.set()
    assert len(list(blocked.read("s", consistency="linearizable"))) == 1
