"""Log servers on loopback. They need the program nats-server, else their tests are skipped.

With `--require nats` that is a failure: so CI notices when they would not run.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from pyesdb import InvalidConfig
from pyesdb.cluster.certificates import Tls
from pyesdb.cluster.members import Member, cluster_of
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_program
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.engine.node.replicas import files as replica_files
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.ports import free_ports
from tests.support.options import absent

if TYPE_CHECKING:
    from tests.support.cluster.served import Served
    from tests.support.cluster.serving import Cluster

SECRET = "the secret of these tests"


@pytest.fixture(scope="session")
def program() -> Path:
    """The program nats-server."""
    try:
        return find_program()[0]
    except InvalidConfig as error:
        absent("nats", str(error))


def three() -> tuple[Member, ...]:
    """Three nodes of this machine."""
    ports = free_ports(6)
    return tuple([Member(name, LOOPBACK, ports.pop(), ports.pop()) for name in "abc"])


Make = Callable[..., LogServer]


@pytest.fixture
def make(program: Path, tmp_path: Path) -> Iterator[Make]:
    """Makes the log server of a node, and stops it after the test."""
    made: list[LogServer] = []

    def server(
        members: tuple[Member, ...],
        node: str = "a",
        *,
        name: str = "shop",
        secret: str = SECRET,
        tls: Tls | None = None,
        folder: str = "",
    ) -> LogServer:
        cluster = cluster_of(name, node, members, secret)
        cluster.tls = tls
        found = LogServer(cluster, tmp_path / (folder or node))
        made.append(found)
        return found

    yield server
    for found in made:
        found.stop()


@pytest.fixture
def nodes(data_dir: Path, program: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    del program  # nats-server, which it skips without
    made, real = Nodes(data_dir), replica_files.renew_replica

    def renew(*args: Any) -> None:
        made.renewals.append(None)
        try:
            real(*args)
        finally:
            made.renewals.pop()

    monkeypatch.setattr(replica_files, "renew_replica", renew)
    made.open()
    yield made
    made.discard()


@pytest.fixture
def cluster(program: Path, tmp_path: Path) -> Iterator[Cluster]:
    del program  # nats-server, which it skips without
    from tests.support.cluster.serving import Cluster

    found = Cluster(tmp_path)
    yield found
    found.stop()


@pytest.fixture(params=["own", pytest.param("shared", marks=pytest.mark.long)])
def raft_group(
    request: pytest.FixtureRequest, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    """Runs a test of real nodes with both kinds of stream."""
    is_shared = request.param == "shared"
    monkeypatch.setenv("PYESDB_RAFT_GROUP", request.param)
    yield request.param
    streams = cluster.folder.glob("*/log/*/jetstream/*/streams/pyesdb-m*")
    assert any(streams) == is_shared


@pytest.fixture
def served(data_dir: Path, program: Path) -> Iterator[Served]:
    """Five nodes and their servers."""
    del program  # nats-server, which it skips without
    from tests.support.cluster.served import Served

    made = Nodes(data_dir, "abcde")
    made.open()
    with ExitStack() as stack:
        stack.callback(made.discard)
        yield Served(made, stack)
