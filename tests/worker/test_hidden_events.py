"""A worker's consumer can leave out hidden events."""

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.worker import Worker


def test_only_a_consumer_with_hidden_false_skips_hidden_events() -> None:
    everything, visible = list[str](), list[str]()
    with pyesdb.open(":memory:") as db:
        store, worker = db.store(), Worker(db)
        worker.consumer("all", select.everything)(lambda _, event: everything.append(event.type))
        worker.consumer("visible", select.everything, hidden=False)(
            lambda _, event: visible.append(event.type)
        )
        store.append("a", NewEvent("Registered"))
        store.delete_stream("a")
        store.append("a", NewEvent("Forgotten"))
        worker.run_until_idle()
    assert (everything, visible) == (["Registered", "Forgotten"], ["Forgotten"])
