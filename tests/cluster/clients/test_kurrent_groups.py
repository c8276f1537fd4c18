"""A persistent subscription of KurrentDB's clients, consumed through several nodes."""

import signal
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cluster.authority import Authority
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.kurrent.groups import Collector, figures, numbered, taken
from tests.support.kurrent.server import official
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
errors = official().exceptions


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


@pytest.fixture
def cluster(
    program: Path, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """A cluster needs tokens, which the client sends only with TLS."""
    cert, key = authority.sign("nodes")
    files = "--tls-cert", str(cert), "--tls-key", str(key), "--tls-ca", str(authority.ca)
    found = Cluster(tmp_path, "--kurrent", *files)
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(found.secret))
    yield found
    found.stop()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_nodes_share_a_group_and_take_over_the_events_of_a_killed_one(
    cluster: Cluster, authority: Authority
) -> None:
    nodes = cluster.start(healthy=False)
    url = f"{cluster.url('c')}?tls=on&tls_ca={authority.ca}"
    wait_until_healthy(url)

    def client_of(name: str) -> Any:
        token = operations.add_token(db, name, stores=["*"], may=["read", "write"])
        address = cluster.url(name).replace("pyesdb://", f"kurrentdb://admin:{token}@")
        return official().KurrentDBClient(address, root_certificates=authority.ca.read_text())

    with pyesdb.open(url, timeout=60) as db, client_of("a") as a, client_of("b") as b:
        store = db.store()
        a.create_subscription_to_stream("g", "s", message_timeout=600)
        with pytest.raises(errors.AlreadyExistsError):
            b.create_subscription_to_stream("g", "s", message_timeout=600)

        with a.read_subscription_to_stream("g", "s") as group:
            b.update_subscription_to_stream("g", "s", max_retry_count=7)
            with pytest.raises(errors.CancelledError, match="dropped"):
                next(group)

        store.append("s", numbered(0, 50))
        holding = a.read_subscription_to_stream("g", "s", event_buffer_size=3)
        assert taken(holding, 2) == [(0, 0), (1, 0)]
        assert [one.data for one in islice(holding, 3)] == [b"2", b"3", b"4"]
        with Collector(b.read_subscription_to_stream("g", "s")) as other:
            until(lambda: equals(figures(store, "s::g"), (0, 3, 0)))
            nodes["a"].stop(signal.SIGKILL)
            store.update_subscription("s::g", ack_timeout=5)
            until(lambda: equals(figures(store, "s::g"), (0, 0, 0)))
        received = [(int(one.data), one.retry_count) for one in other.events]
        assert received[:45] == [(number, 0) for number in range(5, 50)]
        assert sorted(received[45:48]) == [(2, 1), (3, 1), (4, 1)]
        holding.stop()
