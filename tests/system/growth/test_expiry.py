"""A check of `max_age` costs what has expired, whatever the number of streams and stores."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Append, Database, NewEvent
from pyesdb.engine.node.upkeep import budget
from pyesdb.model.commands import Expire
from pyesdb.testing import frozen_clock
from tests.support.growth import Row, at_two_sizes
from tests.support.scale.tools import node_of, written_stores

START = datetime.now(UTC) + timedelta(days=1)
AGE = timedelta(days=30)
OLD_EVENTS = 10


class Shop:
    """Two stores with a limit, one for the store and one for each stream, and their own time."""

    def __init__(self, db: Database, streams: int) -> None:
        self.db, self.days = db, 0
        self.stores = db.create_store("whole", max_age=AGE), db.create_store("each")
        batches = [[f"old-{day}"] for day in range(OLD_EVENTS)]
        with frozen_clock(START) as clock:
            for names in [*batches, [f"order-{n}" for n in range(streams)]]:
                for store in self.stores:
                    store.append_many([Append(name, NewEvent("Placed")) for name in names])
                for name in names:
                    self.stores[1].set_stream_metadata(name, max_age=AGE)
                clock.move(days=1)

    def check(self) -> None:
        with frozen_clock(START + AGE + timedelta(days=self.days, hours=-12)):
            for store in self.stores:
                store.append("audit", NewEvent("Seen"))
            run_task(self.db)
            for store in self.stores:
                counts = [store.stream_info(f"old-{day}").count for day in range(OLD_EVENTS)]
                assert sum(counts) == OLD_EVENTS - self.days

    def wait_a_day(self) -> None:
        self.days += 1


def run_task(db: Database) -> None:
    node_of(db).periodic_tasks.run("age")


def shop_with_streams(folder: Path, size: int) -> Iterator[Shop]:
    with pyesdb.open(folder, durability="os") as db:
        yield Shop(db, size)


def idle_stores(folder: Path, size: int) -> Iterator[Database]:
    with pyesdb.open(folder, durability="os") as db, pytest.MonkeyPatch.context() as patch:
        patch.setattr(budget, "LARGE_MAX", 1)  # a store with large caches always counts as active
        stores = written_stores(db, size)
        for _ in range(100):  # until their rates of use have fallen
            node_of(db).periodic_tasks.run("resize")
        assert stores[-1].version("s") == 0
        yield db


shops = at_two_sizes(shop_with_streams, 50)
databases = at_two_sizes(idle_stores, 4)
ROWS = [
    Row("nothing has expired", Shop.check),
    Row("one event has expired", Shop.check, prepare=Shop.wait_a_day, covers=(Expire, "task age")),
]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_a_check_does_not_grow_with_the_streams(row: Row, shops: dict[int, Shop]) -> None:
    row.check(shops)


def test_stores_without_a_limit_cost_nothing(databases: dict[int, Database]) -> None:
    Row("no limit", run_task).check(databases)
