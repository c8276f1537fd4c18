"""A program changes from `reset` to `owns`, while a worker of the latest release still runs."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from pyesdb import NewEvent
from pyesdb.server.access.rights import Identity
from tests.support.projections.fixtures import kit, postgres  # noqa: F401
from tests.support.projections.kits import Kit
from tests.support.projections.owning import on
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Process, Start
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
TENANTS = "t-1", "t-10", "t_1"
TABLE = "CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER, builder TEXT)"
FAILURES = "[f.error for f in worker.status().failures if 'locked' not in f.error]"
"""In SQLite, one worker may wait for the other."""
PROGRAM = """
import threading
from pyesdb.projections import Projection
from pyesdb.worker import Worker

renamed = {{}} if {name!r} == "totals" else {{"replaces": "totals"}}
totals = Projection({name!r}, version={version}, auto_rebuild=True, batch=3, **renamed)
if {way!r} == "owns":
    totals.owns("totals", store="shop", generated=["builder"])
else:
    totals.reset(lambda tx, shop: tx.execute("DELETE FROM totals WHERE shop = {mark}", (shop,)))
    totals.also_writes("totals")

@totals.on("Counted")
def count(tx, event):
    tx.execute(
        "INSERT INTO totals VALUES ({mark}, 1, {way!r}) "
        "ON CONFLICT (shop) DO UPDATE SET n = totals.n + 1",
        (event.store,),
    )

worker = Worker({url!r}, prefix="t")
worker.projection(totals, into={target!r})
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()

def status(shop):
    with pyesdb.open({url!r}) as db:
        return totals.status(db.store(shop), {target!r})

def check(shop):
    with pyesdb.open({url!r}) as db:
        return totals.check(db.store(shop), {target!r}).ok
"""


class Deploy:
    """A server, a read model, and a process for each release."""

    def __init__(self, kit: Kit, start: Start, stack: ExitStack) -> None:  # noqa: F811
        self.kit = kit
        self.old = start(LATEST)
        self.new = start("today")
        self.counts = Counter[str]()
        """The number of each tenant's events."""
        self._stack = stack
        self._url = stack.enter_context(serving(kit.db, authenticate=lambda _: WORKER)).url()
        kit.change(TABLE)

    def start(self, process: Process, name: str = "totals", version: int = 1) -> None:
        program = PROGRAM.format(
            name=name,
            version=version,
            way="reset" if process is self.old else "owns",
            mark="%s" if self.kit.schema else "?",
            url=self._url,
            target=str(self.kit.target),
        )
        process(program)
        self._stack.callback(self.stop, process)

    def stop(self, process: Process) -> None:
        process("worker.stop(); thread.join()")

    def append(self, *tenants: str, rounds: int = 1) -> None:
        for tenant in tenants * rounds:
            self.kit.db.create_store(tenant, exist_ok=True).append("s", NewEvent("Counted"))
            self.counts[tenant] += 1

    def wait_for(self, process: Process, version: int = 1) -> None:
        """Wait until this process's projection is up to date, and compare the totals."""
        for tenant, count in self.counts.items():
            query = f"[(s.position, s.built, s.error) for s in [status({tenant!r})]][0]"
            until(lambda: equals(process(query), (count, version, None)))  # noqa: B023
        self.assert_totals()

    def assert_totals(self) -> None:
        assert dict(self.kit.rows("SELECT shop, n FROM totals")) == self.counts

    def list_builders(self) -> set[str]:
        """How the programs that have inserted the first tenants' rows remove them."""
        rows = self.kit.rows("SELECT shop, builder FROM totals")
        return {builder for tenant, builder in rows if tenant in TENANTS}

    def finish(self, version: int = 1) -> None:
        """Stop the old worker. The new one must continue alone."""
        self.stop(self.old)
        self.assert_totals()
        self.append(*self.counts)
        self.wait_for(self.new, version)
        assert self.new(FAILURES) == []
        assert all(self.new(f"check({tenant!r})") for tenant in self.counts)


@pytest.fixture
def deploy(kit: Kit, start: Start) -> Iterator[Deploy]:  # noqa: F811
    """The old worker runs, and has projected some events."""
    with ExitStack() as stack:
        deploy = Deploy(kit, start, stack)
        deploy.append(*TENANTS, rounds=5)
        deploy.start(deploy.old)
        deploy.wait_for(deploy.old)
        yield deploy


@on("sqlite", "psycopg")
def test_the_same_version_continues_without_a_rebuild(deploy: Deploy) -> None:
    deploy.start(deploy.new)
    deploy.append(*TENANTS, "t-new", rounds=10)
    deploy.wait_for(deploy.new)
    for tenant in TENANTS:  # each check meets the batches of both workers
        deploy.append(tenant)
        assert deploy.new(f"check({tenant!r})")
    deploy.wait_for(deploy.old)
    assert deploy.old(FAILURES) == []
    deploy.finish()
    assert deploy.list_builders() == {"reset"}


@on("sqlite", "psycopg")
def test_a_higher_version_rebuilds_and_supersedes_the_old_worker(deploy: Deploy) -> None:
    deploy.start(deploy.new, version=2)
    deploy.append(*TENANTS, "t-new", rounds=10)
    deploy.wait_for(deploy.new, version=2)
    assert deploy.list_builders() == {"owns"}
    assert {deploy.old(f"status({tenant!r}).superseded_by") for tenant in deploy.counts} == {2}
    deploy.append(*deploy.counts)
    deploy.wait_for(deploy.new, version=2)
    deploy.finish(version=2)


@on("sqlite", "psycopg")
def test_the_old_release_can_return_with_a_higher_version(deploy: Deploy) -> None:
    deploy.start(deploy.new, version=2)
    deploy.wait_for(deploy.new, version=2)
    deploy.stop(deploy.old)
    deploy.start(deploy.old, version=3)
    deploy.append(*TENANTS, rounds=5)
    deploy.wait_for(deploy.old, version=3)
    assert deploy.list_builders() == {"reset"}


def wait_until_old_name_has_stopped(deploy: Deploy, *tenants: str) -> None:
    """The old worker has met the newest events, and has reported that it leaves them."""
    query = "sorted(f.store_id for f in worker.status().failures if 'locked' not in f.error)"

    def has_reported() -> bool:
        deploy.assert_totals()
        return equals(deploy.old(query), sorted(tenants))

    until(has_reported)


@on("sqlite", "psycopg")
def test_a_renamed_projection_does_not_count_twice(deploy: Deploy) -> None:
    deploy.start(deploy.new, name="sums")
    deploy.append(*TENANTS, rounds=10)
    deploy.wait_for(deploy.new)
    assert deploy.list_builders() == {"owns"}
    deploy.append(*TENANTS, rounds=3)
    deploy.wait_for(deploy.new)
    wait_until_old_name_has_stopped(deploy, *TENANTS)
    deploy.finish()
