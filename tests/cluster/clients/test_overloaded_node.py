"""An overloaded node refuses forwarded calls, and the client's node counts them."""

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.cluster.served import Served
from tests.support.server.overload import make_calls_late, stopped

pytestmark = pytest.mark.slow

__all__ = ["stopped"]


@pytest.mark.usefixtures("stopped")
def test_a_refused_forwarded_append_is_counted_once_and_not_stored(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares = [server.app.service.shared.shares for server in served.servers]
    with pyesdb.open(served.url(0), timeout=60) as db:
        (store := db.create_store("busy", replicas=5)).append("s", NewEvent("E"))
        served.nodes.catch_up()
        served.halt(0, "busy")
        store.append("s", NewEvent("E"))
        [name] = shares[0]._by_name
        with monkeypatch.context() as patch:
            for number in range(1, len(shares)):
                if name in shares[number]._by_name:
                    make_calls_late(served.servers[number], name, patch)
            with pytest.raises(pyesdb.DeadlineExceeded, match="is overloaded"):
                store.append("s", NewEvent("E"))
        assert store.append("s", NewEvent("E")).version == 2
    assert [+share.rejections.totals for share in shares] == [{"overload": 1}, {}, {}, {}, {}]
