"""Projections and consumers of a release run beside those of today."""

from __future__ import annotations

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Raised, Start, rare
from tests.support.worker.harness import counted, counting

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))


def test_both_releases_use_one_checkpoint(start: Start, data_dir: Path, tmp_path: Path) -> None:
    released, model = start("4356f45f"), tmp_path / "read.db"
    with pyesdb.open(data_dir) as db, serving(db, authenticate=lambda _: WORKER) as server:
        released(f"from pyesdb.projections import Projection; db = open({server.url()!r})")
        released("counts = Projection('counts'); handler = counts.on('E')(lambda *_: None)")
        for store_id in "before", "after":  # the table has the new columns for the second store
            store = db.create_store(store_id)
            catch_up = f"counts.catch_up(db.store({store_id!r}), {str(model)!r}).position"
            assert released(catch_up) == 0
            store.append("s", NewEvent("E"))
            counting(version=1).catch_up(store, model)
            assert counted(model, store_id) == (1, 1)
            store.append("s", NewEvent("E"))
            assert released(catch_up) == 2
        released("db.close()")


@pytest.mark.parametrize(
    "release", [LATEST, rare("11d2fca5"), rare("efccb35e"), rare("c22b414e"), rare("4356f45f")]
)
def test_a_released_consumer_ends_when_it_is_replaced(
    start: Start, data_dir: Path, release: str
) -> None:
    released = start(release)
    with pyesdb.open(data_dir) as db, serving(db, authenticate=lambda _: WORKER) as server:
        store = db.create_store("shop")
        store.append("s", NewEvent("A"))
        store.save_subscription("old", select.event_type("A"), ack_timeout=600)
        released(f"db = open({server.url()!r}); store = db.store('shop')")
        released("old = store.consume('old'); event = old.get(60)")
        store.save_subscription("new", select.everything, replaces="old", ack_timeout=600)
        store.append("s", [NewEvent("B"), NewEvent("A")])
        released("old.ack(event); old.flush()")
        with pytest.raises(Raised, match="SubscriptionRemoved"):
            released("old.get(60)")
        with pytest.raises(Raised, match="SubscriptionAlreadyExists"):
            released("store.save_subscription('old', pyesdb.select.everything, exist_ok=True)")
        released("new = store.consume('new')")
        assert released("new.get(60).position") == 2
        released("db.close()")
