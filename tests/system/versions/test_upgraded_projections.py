"""Today's code keeps the rows that a release has projected with a `reset` hook."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed, Projection, RebuildRefused
from pyesdb.server.access.rights import Identity
from tests.support.projections.fixtures import kit, postgres  # noqa: F401
from tests.support.projections.kits import Kit
from tests.support.projections.owning import on, work
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Start

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
COUNT = "INSERT INTO totals VALUES ('s', 1) ON CONFLICT (shop) DO UPDATE SET n = totals.n + 1"
CLEAR = "DELETE FROM totals WHERE shop = '{}'"
OLD_PROGRAM = """
from pyesdb.projections import Projection
from pyesdb.worker import Worker

totals = Projection("totals", version={version})
totals.on("Counted")(lambda tx, event: tx.execute({count!r}))
totals.reset(lambda tx, shop: tx.execute({clear!r}.format(shop)))
totals.also_writes("totals")
worker = Worker({url!r}, prefix="s")
worker.projection(totals, into={target!r})
worker.run_until_idle()
"""

RunOld = Callable[[int], None]


@pytest.fixture
def run_old(kit: Kit, start: Start) -> Iterator[RunOld]:  # noqa: F811
    """Project one more event with the latest release. It has a hook, and owns no table."""

    def run(version: int) -> None:
        kit.store.append("a", NewEvent("Counted"))
        values = {"count": COUNT, "clear": CLEAR, "url": server.url(), "target": str(kit.target)}
        process(OLD_PROGRAM.format(version=version, **values))

    process = start(LATEST)
    kit.change("CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER)")
    with serving(kit.db, authenticate=lambda _: WORKER) as server:
        yield run


def declare(*, owns: bool, version: int = 0) -> Any:
    totals = Projection("totals", version=version)
    totals.on("Counted")(lambda tx, _: tx.execute(COUNT))
    if owns:
        totals.owns("totals", store="shop")
    else:
        totals.reset(lambda tx, shop: tx.execute(CLEAR.format(shop)))
    return totals


def read_total(kit: Kit) -> int:  # noqa: F811
    return kit.rows("SELECT n FROM totals")[0][0]


@on("sqlite", "psycopg")
def test_an_undeclared_table_needs_owns_and_no_rebuild(kit: Kit, run_old: RunOld) -> None:  # noqa: F811
    run_old(0)
    kit.change("UPDATE totals SET n = 100")
    kit.store.append("a", NewEvent("Counted"))
    with pytest.raises(pyesdb.RequestError, match=r"Add `owns\('totals', store=...\)`"):
        work(kit, declare(owns=False))
    assert read_total(kit) == 100
    assert (work(kit, declare(owns=True)), read_total(kit)) == ([], 101)


@on("sqlite", "psycopg")
def test_a_raised_version_keeps_the_totals_of_scavenged_events(kit: Kit, run_old: RunOld) -> None:  # noqa: F811
    run_old(0)
    run_old(0)
    # 0.6.0 raised a version without a rebuild, and recorded no digest.
    kit.change("UPDATE pyesdb_checkpoint SET version = 1, losses = NULL")
    kit.store.delete_stream("a")
    kit.store.scavenge()
    totals = declare(owns=True, version=1)
    with pytest.raises(RebuildRefused, match=r"use accept_loss\(\)"):
        work(kit, totals)
    assert totals.accept_loss("s", kit.target)
    run_old(1)
    assert (work(kit, totals), read_total(kit)) == ([], 3)


@on("sqlite")
def test_the_release_repeats_a_failed_rebuild(kit: Kit, run_old: RunOld) -> None:  # noqa: F811
    run_old(0)
    totals = declare(owns=False)
    totals.also_writes("totals")
    totals.on("Broken")(lambda *_: 1 / 0)
    kit.store.append("a", NewEvent("Broken"))
    with pytest.raises(HandlerFailed):
        kit.rebuild(totals)
    assert kit.status(declare(owns=True)).loss == "outdated"
    kit.change("INSERT INTO totals VALUES ('s', 100) ON CONFLICT (shop) DO UPDATE SET n = 100")
    run_old(0)
    assert (kit.status(declare(owns=True)).loss, read_total(kit)) == (None, 2)
