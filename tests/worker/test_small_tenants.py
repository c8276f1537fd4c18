"""The calls, openings and statements that a first start and a rebuild need for each small store."""

import sqlite3
from collections import Counter
from contextlib import closing
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client.connection import RemoteConnection
from pyesdb.engine.node.upkeep.commit_detector import CommitDetector
from pyesdb.projections.one_store.rebuild import RebuildCall
from pyesdb.server.access.rights import Identity
from pyesdb.worker import scan
from pyesdb.worker.consumers import polling
from pyesdb.worker.jobs import stores
from tests.support.server.tools import serving
from tests.support.summaries import close_stores, is_quiet, run_until_quiet, summarize
from tests.support.worker.harness import Harness, counted

STORES = 12


def create_stores(rig: Harness, count: int = STORES) -> None:
    for number in range(count):
        rig.db.create_store(f"t-{number}").append("s", NewEvent("E"))


def consuming(rig: Harness, event_type: str = "E", **options: Any) -> Any:
    worker = rig.worker(**options)
    worker.consumer("notes", select.event_type(event_type))(rig.note)
    return worker


def projecting(rig: Harness, version: int) -> Any:
    worker = rig.worker()
    worker.projection(rig.projection(version), into=rig.into("all"))
    return worker


def count_calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    calls, send = Counter[str](), RemoteConnection.call

    def count(connection: RemoteConnection, call: Any, *args: Any, **options: Any) -> Any:
        calls[call.kind] += 1
        calls["describe"] += b"DescribeStore" in call.body
        return send(connection, call, *args, **options)

    monkeypatch.setattr(RemoteConnection, "call", count)
    # A watch that has just started also reports the files that this process has just written.
    monkeypatch.setattr(CommitDetector, "iter_changed", lambda *_: iter(()))
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_a_first_start_needs_seven_calls_for_each_store(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    create_stores(local)
    calls = count_calls(monkeypatch)

    async def fetch_no_summaries(*_: object) -> dict[str, Any]:
        return {}

    monkeypatch.setattr(scan, "fetch_summaries", fetch_no_summaries)  # as after an import
    monkeypatch.setattr(stores, "LOOKUP_S", 30)
    with serving(local.db, authenticate=lambda _: Identity("test")) as server:
        rig = Harness(local.db, server.url(), local.folder, is_async=is_async)
        worker = consuming(rig)
        worker.projection(rig.projection(), into=rig.into("all"))
        run_until_quiet(rig, worker)
    assert len(rig.handled) == STORES
    assert all(counted(rig.into("all"), store_id) == (1, 1) for store_id, _ in rig.handled)
    assert (calls["find"], calls["command"], calls["describe"]) == (STORES, 3 * STORES, 0)
    assert calls["query"] <= 3 * STORES + 3  # each thread's first store reads its subscription


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_summaries", [False, True])
def test_a_new_consumer_needs_four_calls_for_a_store_without_its_events(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, is_async: bool, has_summaries: bool
) -> None:
    create_stores(local)
    if has_summaries:
        close_stores(local.db)
    calls = count_calls(monkeypatch)

    def has_stored_cursors() -> bool:
        stores = (local.db.store(f"t-{number}") for number in range(STORES))
        return all(store.subscription_info("notes").position == 1 for store in stores)

    with serving(local.db, authenticate=lambda _: Identity("test")) as server:
        rig = Harness(local.db, server.url(), local.folder, is_async=is_async)
        worker = consuming(rig, "Other")
        with rig.running(worker):
            rig.until(lambda: is_quiet(worker) and has_stored_cursors() and is_quiet(worker))
            counts = calls.copy()
            local.db.store("t-0").append("s", NewEvent("Other"))
            rig.until(lambda: rig.handled)
    assert rig.handled == [("t-0", 2)]
    assert (counts["find"], counts["command"], counts["describe"]) == (STORES, 2 * STORES, 0)
    assert counts["query"] <= STORES + 3  # each thread's first store reads its subscription


def test_a_store_with_another_selector_is_refused_among_new_stores(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_stores(local, 1)
    worker, create = consuming(local), polling.create_subscription

    async def let_another_release_go_first(plan: Any, store: Any, history_end: Any) -> Any:
        store.save_subscription("notes", select.event_type("Other"))
        return await create(plan, store, history_end)

    monkeypatch.setattr(polling, "create_subscription", let_another_release_go_first)
    with local.running(worker):
        local.until(lambda: local.handled)
        local.db.create_store("t-late").append("s", NewEvent("E"))
        local.until(lambda: worker.status().failures)
        assert "has the selector" in worker.status().failures[0].error
    assert local.handled == [("t-0", 1)]


def test_an_event_that_arrives_during_the_first_visit_is_handled(rig: Harness) -> None:
    create_stores(rig, 1)
    worker = rig.worker()

    @worker.consumer("notes", select.event_type("E"))
    def note(store: Any, event: pyesdb.RecordedEvent) -> None:
        if event.position == 1:
            rig.db.store("t-0").append("s", NewEvent("E"))
        rig.note(store, event)

    with rig.running(worker):
        rig.until(lambda: len(rig.handled) == 2 and is_quiet(worker))
    info = rig.db.store("t-0").subscription_info("notes")
    assert (rig.handled, info.lag, info.in_flight) == ([("t-0", 1), ("t-0", 2)], 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_a_new_version_needs_three_calls_for_each_store(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    create_stores(local)
    projecting(local, 1).run_until_idle()
    close_stores(local.db)
    calls = count_calls(monkeypatch)
    with serving(local.db, authenticate=lambda _: Identity("test")) as server:
        rig = Harness(local.db, server.url(), local.folder, is_async=is_async)
        run_until_quiet(rig, projecting(rig, 2))
    assert projecting(local, 2).behind("counts") == []
    assert (calls["find"], calls["query"], calls["describe"]) == (STORES, 2 * STORES, 0)


def test_a_stale_summary_does_not_hide_lost_events_from_a_rebuild(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_stores(local, 1)
    projecting(local, 1).run_until_idle()
    close_stores(local.db)
    with closing(sqlite3.connect(local.into("all"), isolation_level=None)) as connection:
        connection.execute("UPDATE counts SET n = 2")
        connection.execute("UPDATE pyesdb_checkpoint SET position = 2")
    stale = replace(summarize(local.db, "t-0")["t-0"], position=2)

    async def fetch_stale_summary(*_: object) -> dict[str, Any]:
        return {"t-0": stale}

    monkeypatch.setattr(scan, "fetch_summaries", fetch_stale_summary)
    worker = projecting(local, 2)
    with local.running(worker):
        local.until(lambda: worker.status().failures or is_quiet(worker))
        assert counted(local.into("all"), "t-0") == (2, 1)
        assert "has lost events" in worker.status().failures[0].error


def test_a_rebuild_includes_an_event_that_follows_its_summary(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_stores(local, 1)
    projecting(local, 1).run_until_idle()
    close_stores(local.db)
    has_summary, take = list[bool](), RebuildCall._take_and_delete

    async def append_once(call: RebuildCall, replay: object) -> object:
        if not has_summary:
            local.db.store("t-0").append("s", NewEvent("E"))
        has_summary.append(call._origin.summary is not None)
        return await take(call, replay)

    monkeypatch.setattr(RebuildCall, "_take_and_delete", append_once)
    # A watch that has just started also reports the files that this process has just written.
    monkeypatch.setattr(CommitDetector, "iter_changed", lambda *_: iter(()))
    worker = projecting(local, 2)
    run_until_quiet(local, worker)
    assert (has_summary, worker.behind("counts")) == ([True, False], [])
    assert counted(local.into("all"), "t-0") == (2, 3)


def test_a_rebuild_opens_a_shared_read_model_once_for_each_store(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_stores(local, 5)
    worker, model = local.worker(), local.into("all")
    worker.projection(local.projection(), into=model)
    worker.run_until_idle()
    counts, totals, connect = Counter[str](), list[Counter[str]](), sqlite3.connect

    def trace(path: Any, *args: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(path, *args, **options)
        if model.name in str(path):
            counts["openings"] += 1
            connection.set_trace_callback(count_statement)
        return connection

    def count_statement(text: str) -> None:
        # SQLite also traces its own pragmas, and repeats a statement for each step of a trigger
        is_new = not text.startswith("--") and text != previous[0]
        counts["statements"] += is_new
        previous[0] = text

    previous = [""]
    monkeypatch.setattr(sqlite3, "connect", trace)
    worker.rebuild("counts", on_progress=lambda *_: totals.append(counts.copy()))
    last_store = totals[-1] - totals[-2]
    assert last_store["openings"] == 1
    assert last_store["statements"] <= 49
    assert counted(model, "t-4") == (1, 1)
