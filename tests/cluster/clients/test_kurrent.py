"""A node is killed while the official Python client of KurrentDB writes and subscribes."""

import signal
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cluster.authority import Authority
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.kurrent.load import Load
from tests.support.kurrent.server import official

pytestmark = pytest.mark.slow


@pytest.mark.timeout(300)
def test_clients_continue_on_another_node(cluster: Cluster, tmp_path: Path) -> None:
    kurrent, authority = official(), Authority(tmp_path / "authority")
    cert, key = authority.sign("node")
    tls = "--tls-cert", str(cert), "--tls-key", str(key), "--tls-ca", str(authority.ca)
    nodes = {name: cluster.begin(name, "--kurrent", *tls) for name in cluster.members}
    for node in nodes.values():
        node.wait_until_ready()
    places = cluster.address("abc").removeprefix("pyesdb://")
    url = f"pyesdb://{SECRET}@{places}?tls=on&tls_ca={authority.ca}"
    wait_until_healthy(url)
    clients: list[Any] = []
    with pyesdb.open(url) as db:
        store = db.create_store("acme")
        token = operations.add_token(db, "acme", stores=["acme"], may=["read", "write"])
        trusted = authority.ca.read_text()

        def connect() -> Any:
            address = f"kurrentdb://acme:{token}@{places}?discoveryInterval=100&gossipTimeout=5"
            clients.append(kurrent.KurrentDBClient(address, root_certificates=trusted))
            return clients[-1]

        with closing(Load(connect)) as load:
            load.wait_for_progress()
            port = int(clients[0].connection_target.rpartition(":")[2])
            (used,) = (name for name, member in cluster.members.items() if member.port == port)
            nodes[used].stop(signal.SIGKILL)
            load.wait_for_progress()
            load.check(store)
