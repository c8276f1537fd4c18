"""All disks are lost under a running application, and an operator follows the manual."""

import re
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.operations.backup_catalog import identity_of
from tests.support.cli.fixtures import run_there
from tests.support.cluster.fixtures import SECRET, cluster, program  # noqa: F401
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.s3 import S3
from tests.support.server.proxy import through_proxy
from tests.support.versions.fixtures import ROOT, TODAY
from tests.support.waiting import equals
from tests.support.worker.processes import ServerProcess, WorkerProcess, to_url, wait_for
from tests.support.worker.seeded.losses.read_models import read_rows
from tests.support.worker.seeded.losses.server import MAIN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TENANTS = "t-kept", "t-harmed"


def commands_in(guide: str, heading: str) -> list[list[str]]:
    """The commands of a section of the manual, without `pyesdb`."""
    page = (ROOT / "docs/howto" / guide).read_text("utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    lines = re.findall(r"^ *pyesdb (.*)", section, re.MULTILINE)
    assert lines, f"The section {heading!r} has no commands."
    return [line.split() for line in lines]


class Shop:
    """An application with a client and a worker, which no test restarts."""

    def __init__(self, folder: Path, s3: S3, postgres_url: str, stack: ExitStack) -> None:
        self._folder, self._postgres_url, self._stack = folder, postgres_url, stack
        self.network = stack.enter_context(through_proxy(s3.port))
        self.url = s3.url(port=self.network.port)
        self._numbers, self._expected = count(1), {tenant: list[int]() for tenant in TENANTS}

    def start(self, ports: list[int], admin_token: str) -> None:
        self._admin_url = to_url(ports, admin_token)
        with pyesdb.open(self._admin_url, timeout=60) as admin:
            token = operations.add_token(admin, "shop", stores=["t-*"], may=["read", "write"])
            for tenant in TENANTS:
                admin.create_store(tenant)
        variables = {"PYESDB_URL": to_url(ports), "PYESDB_TOKEN": token, "PLAIN": "1"}
        variables |= {"POSTGRES_URL": self._postgres_url, "HALF": "threads"}
        self._worker = WorkerProcess(self._folder, "worker", MAIN, variables)
        self._stack.callback(self._worker.kill)
        self._worker.start()
        self._client = self._stack.enter_context(pyesdb.open(to_url(ports, token), timeout=30))
        self.sell(*TENANTS)
        self.wait_until_shipped()
        self.before = datetime.now(UTC)

    def sell(self, *tenants: str) -> None:
        """Append an event for each tenant, and wait until the read model is exactly right."""
        for tenant in tenants:
            event = NewEvent("A", {"number": (number := next(self._numbers)), "plan": ""})
            self._client.store(tenant).append("orders", event)
            self._expected[tenant].append(number)
        wait_for(
            lambda: equals(self._read_rows(), self._expected), lambda: self._worker.log[-3000:]
        )

    def _read_rows(self) -> dict[str, list[int]]:
        self._worker.check_running()
        return {key: list(rows.entries) for key, rows in read_rows(self._postgres_url).items()}

    def _restore_elsewhere(self, database: str) -> dict[str, list[int]]:
        with suppress(pyesdb.PyesdbError), pyesdb.open(":memory:") as db:
            operations.restore_database(db, self.url, database=database)
            if any(token.name == "shop" for token in operations.tokens(db)):
                return {t: [e.json()["number"] for e in db.store(t).read_all()] for t in TENANTS}
        return {}

    def wait_until_shipped(self) -> None:
        with pyesdb.open(self._admin_url, timeout=60) as admin:
            wait_for(
                lambda: equals(self._restore_elsewhere(identity_of(admin)), self._expected),
                lambda: str(operations.backup_status(admin)),
            )

    def sell_without_backup(self) -> None:
        """The read model gets an event that never reaches the bucket."""
        self.network.hold()
        self.sell("t-harmed")
        self._expected["t-harmed"].pop()

    def reconnect_bucket(self) -> None:
        self.network.cut()
        self.network.release()

    def is_refused(self) -> bool:
        with pytest.raises(pyesdb.ConnectionLost) as raised:
            self._client.list_stores()
        return "does not know the token" in str(raised.value)

    def to_words(self, command: list[str]) -> list[str]:
        values = {"s3://bucket/shop": self.url, "MODULE:WORKER": MAIN, "NAME": "central"}
        return [values.get(word, word) for word in command]

    def run(self, command: list[str]) -> None:
        variables = self._worker.variables | {"PYTHONPATH": f"{TODAY}:{ROOT}"}
        if command[0] != "work":
            variables["PYESDB_TOKEN"] = SECRET
        answer = run_there(*self.to_words(command), **variables)
        assert answer.code == 0, answer

    def check_recovered(self) -> None:
        """The application works, and so does the backup, also for the times before the disaster."""
        self.sell(*TENANTS)
        self.wait_until_shipped()
        self.run(["work", "MODULE:WORKER", "--status"])
        with pyesdb.open(self._admin_url, timeout=60) as admin:
            operations.restore_store(admin, "t-kept", at=self.before, as_="before", frozen=True)
            assert admin.store("before").version("orders") == 0


@pytest.fixture
def shop(
    tmp_path: Path,
    s3: S3,
    postgres: Server,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Shop]:
    monkeypatch.setenv("PYESDB_BACKUP_ROUND", "0.5s")
    with ExitStack() as stack:
        yield Shop(tmp_path, s3, postgres.url(postgres.schema()), stack)


class ManualsServer(ServerProcess):
    words: list[str]

    def _arguments(self) -> list[str]:
        return [*self.words, "--port", str(self.port), "--admin-token-file", "token"]


def test_a_server_recovers_by_the_manual(shop: Shop, tmp_path: Path) -> None:
    serve, *steps = commands_in("backup.md", "Recover from a lost disk")
    server = ManualsServer(tmp_path, "server")
    server.words = shop.to_words(serve)
    try:
        server.start()
        shop.start([server.port], (tmp_path / "token").read_text().strip())
        shop.sell_without_backup()
        server.kill()
        shutil.rmtree(tmp_path / "shop")
        shop.reconnect_bucket()
        server.start()
        for step in steps:
            shop.run(step)
        shop.check_recovered()
    finally:
        server.kill()


@pytest.mark.long
def test_a_cluster_that_has_lost_all_disks_recovers_by_the_manual(
    shop: Shop,
    cluster: Cluster,  # noqa: F811
    tmp_path: Path,
) -> None:
    def start_nodes() -> list[Node]:
        nodes = [cluster.begin(name, "--backup-to", shop.url) for name in "abc"]
        for node in nodes:
            node.wait_until_ready()
        wait_until_healthy(to_url(ports, SECRET))
        return nodes

    ports = [member.port for member in cluster.members.values()]
    nodes = start_nodes()
    shop.start(ports, SECRET)
    shop.sell_without_backup()
    for node in nodes:
        node.stop(signal.SIGKILL)
    cluster.stop()
    for name in "abc":
        shutil.rmtree(tmp_path / name)
    shop.reconnect_bucket()
    start_nodes()
    wait_for(lambda: equals(len(operations.backup_databases(shop.url)), 2), lambda: "no new folder")
    wait_for(shop.is_refused, lambda: "the empty cluster has not refused the client")
    steps = commands_in("cluster-repair.md", "Recover a cluster")
    assert len(steps) <= 3
    for step in steps:
        shop.run(step)
    shop.check_recovered()
