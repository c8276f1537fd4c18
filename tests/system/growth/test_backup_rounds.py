"""The rounds of continuous backup, beside a growing number of idle stores."""

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import rounds
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.growth import Row, at_two_sizes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="without inotify, idle stores are polled"),
]


class Site(NamedTuple):
    db: pyesdb.Database
    shipper: Shipper

    def create(self) -> None:
        self.db.create_store(f"tenant-{uuid4()}").append("s", NewEvent("E"))

    def append(self) -> None:
        self.db.store().append("s", NewEvent("E"))

    def ship(self) -> None:
        self.shipper.ship()


def site_with_stores(folder: Path, size: int) -> Iterator[Site]:
    with (
        pytest.MonkeyPatch.context() as patch,
        pyesdb.open(folder, durability="os") as db,
        closing(Shipper(node_of(db), folder.with_name("bucket").as_uri())) as shipper,
    ):
        patch.setattr(rounds, "IDLE_US", 0)
        site = Site(db, shipper)
        for _ in range(size):
            site.create()
        site.ship()
        yield site


sites = at_two_sizes(site_with_stores, 5)
ROWS = [
    Row("an idle round", Site.ship),
    Row("a round after an append", Site.ship, prepare=Site.append),
    Row("a round after a creation", Site.ship, prepare=Site.create),
]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_stores(row: Row, sites: Any) -> None:
    row.check(sites)
