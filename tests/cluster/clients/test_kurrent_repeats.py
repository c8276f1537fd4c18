"""CloudEvents and KurrentDB's events are repeated through different nodes, while one is killed."""

import signal
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Event

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cluster.authority import Authority
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.protocol_clients import Target
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.kurrent.overlapping import Senders
from tests.support.kurrent.server import official

official()

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.timeout(300)
def test_overlapping_batches_are_stored_once(cluster: Cluster, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    cert, key = authority.sign("node")
    tls = "--tls-cert", str(cert), "--tls-key", str(key), "--tls-ca", str(authority.ca)
    nodes = {name: cluster.begin(name, "--kurrent", *tls) for name in cluster.members}
    for node in nodes.values():
        node.wait_until_ready()
    hosts = cluster.address("abc").removeprefix("pyesdb://")
    url = f"pyesdb://{SECRET}@{hosts}?tls=on&tls_ca={authority.ca}"
    wait_until_healthy(url)
    with pyesdb.open(url, timeout=60) as db, ExitStack() as stack:
        store = db.create_store("acme")
        token = operations.add_token(db, "acme", stores=["acme"], may=["write"])
        targets = [Target(host, "acme", token, authority.ca, Event()) for host in hosts.split(",")]
        http = [stack.enter_context(target.http()) for target in targets]
        with closing(Senders(http, [target.kurrent for target in targets])) as senders:
            for name in "ab":
                senders.wait_for_progress()
                nodes[name].stop(signal.SIGKILL)
                cluster.begin(name, "--kurrent", *tls).wait_until_ready()
                wait_until_healthy(url)
            senders.wait_for_progress()
            senders.check(store)
