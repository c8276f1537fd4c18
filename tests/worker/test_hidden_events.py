"""A new consumer leaves out the hidden events of the past, and gets all later events."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api import requests
from pyesdb.engine.node import consumer_starts
from pyesdb.testing import frozen_clock
from pyesdb.worker import Worker
from tests.support.waiting import equals
from tests.support.worker import renaming
from tests.support.worker.harness import Harness, result_of

LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)


def declare(rig: Harness, name: str = "mails", **options: Any) -> Any:
    worker = rig.worker()
    worker.consumer(name, select.everything, **options)(rig.note)
    return worker


def run(rig: Harness, name: str = "mails", **options: Any) -> list[int]:
    """Run a new worker until it is idle, and return the positions of its events."""
    rig.handled.clear()
    result_of(declare(rig, name, **options).run_until_idle())
    return [position for _, position in rig.handled]


def fill(store: Any, hide: Callable[[Any], object] | None = None) -> Any:
    """Append an event that is then hidden, and one that stays."""
    store.append("gone", NewEvent("E"))
    store.append("stays", NewEvent("E"))
    if hide is None:
        store.delete_stream("gone")
    else:
        hide(store)
    return store


def test_only_a_consumer_with_hidden_false_skips_later_hidden_events() -> None:
    seen: dict[bool | None, list[str]] = {True: [], False: [], None: []}
    with pyesdb.open(":memory:") as db:
        store, worker = db.store(), Worker(db)
        for hidden, types in seen.items():
            worker.consumer(str(hidden), select.everything, hidden=hidden)(
                lambda _, event, types=types: types.append(event.type)
            )
        for type_ in "Past", "Later":
            store.append("a", NewEvent(type_))
            store.delete_stream("a")
            worker.run_until_idle()
    assert seen == {True: ["Past", "Later"], False: [], None: ["Later"]}


@pytest.mark.parametrize("options", [{}, {"after": LONG_AGO}, {"replaces": "never-ran"}])
@pytest.mark.parametrize(
    "hide",
    [
        None,
        lambda s: s.tombstone_stream("gone"),
        lambda s: s.truncate_stream("gone", before_version=1),
    ],
)
def test_a_new_consumer_leaves_out_the_hidden_past(
    local: Harness, options: dict[str, Any], hide: Any
) -> None:
    fill(local.db.create_store("t-1"), hide)
    assert run(local, **options) == [2]


def test_a_running_worker_leaves_out_only_the_past(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    store.append("gone", NewEvent("E"))
    store.delete_stream("gone")
    with rig.running(declare(rig)):
        rig.until(lambda: rig.db.store("t-1").subscriptions())
        store.set_stream_metadata("short", max_count=1, missing_ok=True)
        store.append("short", [NewEvent("E"), NewEvent("E")])
        rig.until(lambda: equals(rig.handled, [("t-1", 2), ("t-1", 3)]))


@pytest.mark.parametrize("later", [{}, {"name": "letters", "replaces": "mails"}])
def test_a_late_worker_gets_all_events_of_the_first_tenant(
    rig: Harness, later: dict[str, Any]
) -> None:
    with frozen_clock():  # times cannot order the start and the store
        assert run(rig) == []
        fill(rig.db.create_store("t-1"))
        assert run(rig, **later) == [1, 2]


def test_a_later_copy_has_the_past_of_its_source(local: Harness) -> None:
    with frozen_clock() as clock:
        fill(local.db.create_store("model"))
        clock.move(days=1)
        assert run(local) == []
        local.db.copy_store("model", "t-1")
        fill(local.db.store("t-1"))
        assert run(local) == [2, 3, 4]


def test_hidden_true_gets_the_past_after_a_reset(local: Harness) -> None:
    store = fill(local.db.create_store("t-1"))
    assert run(local) == [2]
    for hidden, expected in (None, [2]), (True, [1, 2]):
        store.reset_subscription("mails", after=0)
        assert run(local, hidden=hidden) == expected


def test_an_existing_subscription_keeps_its_hidden_past(local: Harness) -> None:
    fill(local.db.create_store("t-1")).save_subscription("mails", select.everything)
    assert run(local) == [1, 2]


def test_a_new_name_of_a_class_brings_no_hidden_past(local: Harness) -> None:
    store = local.db.create_store("t-1")
    renaming.append(store, "New", "gone")
    renaming.append(store, "New Old")
    store.delete_stream("gone")
    renaming.release(local, "Old").run_until_idle()
    renaming.release(local, "New", "Old").run_until_idle()
    assert sorted(local.handled) == [("t-1", 2), ("t-1", 3)]


@pytest.mark.parametrize(("name", "value"), [("RECORDS_MAX", 0), ("FIRST_STARTS_SINCE", 99)])
def test_a_consumer_without_a_usable_record_loses_nothing(
    local: Harness, monkeypatch: pytest.MonkeyPatch, name: str, value: int
) -> None:
    monkeypatch.setattr(consumer_starts, name, value)
    fill(local.db.create_store("t-1"))
    assert run(local) == [1, 2]


def test_only_a_history_end_needs_version_8() -> None:
    fields = "mails", select.everything, 0, True, {}
    assert requests.save_subscription(*fields).SINCE == 0
    assert requests.save_subscription(*fields, history_end=1).SINCE == 8
