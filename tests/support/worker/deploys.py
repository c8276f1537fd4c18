"""A deploy that changes a consumer, for a directory, a server and a cluster."""

from pyesdb import NewEvent, select
from tests.support.worker.harness import Harness, result_of


def check_replacing_a_consumer(rig: Harness) -> None:
    store, old, new = rig.db.create_store("t-1"), rig.worker(), rig.worker()
    old.consumer("old", select.event_type("A"))(rig.note)
    new.consumer("new", select.event_type("A", "B"), replaces="old")(rig.note)

    def has_noticed() -> bool:
        errors = [failure.error for failure in old.status().failures]
        return any(error.startswith("SubscriptionAlreadyExists") for error in errors)

    with rig.running(old):
        store.append("s", [NewEvent("B"), NewEvent("A")])
        rig.until(lambda: rig.handled)
        result_of(new.run_until_idle())
        store.append("s", [NewEvent("B"), NewEvent("A")])
        rig.until(lambda: has_noticed() or len(rig.handled) > 1)
        result_of(new.run_until_idle())
    assert [position for _, position in rig.handled] == [2, 3, 4]
    assert [info.name for info in store.subscriptions()] == ["new"]
