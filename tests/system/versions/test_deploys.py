"""A consumer of the latest release runs while today's code replaces its subscription."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Raised, Start
from tests.support.worker.harness import Harness
from tests.support.worker.renaming import append, release

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))


def test_a_released_consumer_ends_when_it_is_replaced(start: Start, data_dir: Path) -> None:
    released = start(LATEST)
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


OLD_WORKER = """
from dataclasses import make_dataclass
from pyesdb.worker import Worker
issued, types, handled = make_dataclass("Issued", []), pyesdb.EventTypes(), []
types.add(issued, name="Old")
worker = Worker(url, types=types)
worker.consumer("mails", issued)(lambda _, event: handled.append(event.position))
worker.run_until_idle()
"""


def test_a_released_worker_neither_loses_a_renamed_event_nor_revives_its_consumer(
    start: Start, data_dir: Path
) -> None:
    released = start(LATEST)
    with pyesdb.open(data_dir) as db, serving(db, authenticate=lambda _: WORKER) as server:
        rig, store = Harness(db, None, Path(), is_async=False), db.create_store("t-1")
        append(store, "Old New Old")
        released(f"url = {server.url()!r}" + OLD_WORKER)
        release(rig, "New", "Old").run_until_idle(db)
        assert rig.handled == [("t-1", 2)]
        assert rig.worker().remove_consumer("mails", db) == ["t-1"]
        with pytest.raises(Raised, match="SubscriptionAlreadyExists"):
            released("worker.run_until_idle()")
        assert (released("handled"), store.subscriptions()) == ([1, 3], [])
