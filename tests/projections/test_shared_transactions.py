"""One transaction of a worker serves many stores, and each event still takes effect once."""

import asyncio
import sqlite3
import threading
import traceback
from contextlib import closing
from dataclasses import replace
from math import inf
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import HandlerFailed, Projection, ProjectionGap, ProjectionSuperseded
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.transactions import origin
from pyesdb.worker.projections import runner
from tests.support.projections.kits import KINDS, LONGEST_S, Kit
from tests.support.projections.turns import POSTGRES, SHARED, Workers, on
from tests.support.waiting import reaches, until


def wider(kit: Kit, version: int = 0) -> Any:
    """The next release, which also counts the events of type `Added`."""
    projection = kit.projection(version=version, auto_rebuild=False)
    projection.on("Added")(projection.handler("Counted"))
    return projection


@on(*KINDS)
def test_one_transaction_serves_all_stores_without_reading_them(workers: Workers) -> None:
    worker = workers.new()
    worker.start("abc")
    for count in 1, 2:
        results = worker.run(*[worker.append(store_id, 1, 2) for store_id in "abc"])
        assert {(r.wait_s, r.position, r.error) for r in results} == {(inf, 2 * count, None)}
        assert len({result.model for result in results} - {None}) == 1
        assert (worker.batches.count, worker.opened) == (count, [])
    assert workers.kit.totals() == dict.fromkeys("abc", (6, 4))
    assert workers.kit.checkpoint() == [4, 4, 4]


def test_an_event_costs_four_statements_in_sqlite(workers: Workers) -> None:
    statements: list[str] = []
    worker = workers.new(workers.calling(lambda tx, _: tx.set_trace_callback(statements.append)))
    worker.start("a")
    worker.finish(worker.append("a", 1))
    statements.clear()
    change = worker.append("a", 1)
    worker.finish(change)
    worker.finish(change)
    verbs = [statement.split()[0] for statement in statements]
    assert verbs == ["BEGIN", "SELECT", "INSERT", "UPDATE", "COMMIT"]


@on("psycopg", "psycopg-pool")
def test_the_checkpoints_of_a_batch_cost_two_statements_in_postgresql(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    import psycopg

    worker, statements, execute = workers.new(), list[str](), psycopg.Cursor.execute
    monkeypatch.setattr("pyesdb.projections.read_models.written_tables.SAMPLE_S", LONGEST_S)
    worker.start("abc")
    # a first batch looks for the store's rows, and records its table in the marker
    worker.finish(*[worker.append(store_id, 1) for store_id in "abc"])
    changes = [worker.append(store_id, 1) for store_id in "abc"]
    monkeypatch.setattr(
        psycopg.Cursor,
        "execute",
        lambda self, query, *a, **k: statements.append(query) or execute(self, query, *a, **k),
    )
    worker.finish(*changes)
    assert [text.split()[0] for text in statements] == ["SELECT", *["INSERT"] * 3, "UPDATE"]


@on("async-sqlite", "async-psycopg", "async-psycopg-pool")
def test_a_turn_starts_no_thread_and_no_task(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.runtime.concurrency.shrinking_pool.IDLE_S", LONGEST_S)
    threads, tasks = set[threading.Thread](), list[object]()
    worker = workers.new(workers.calling(lambda *_: threads.add(threading.current_thread())))
    worker.start("a")
    changes = [worker.append("a", 1) for _ in range(20)]

    def create_task(_: object, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        callers = {frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(None)}
        if "psycopg.waiting" not in callers:  # older releases of psycopg start a task for each wait
            tasks.append(coroutine)
        return asyncio.Task(coroutine, **options)

    async def project() -> None:
        loop = asyncio.get_running_loop()
        loop.set_task_factory(create_task)
        for change in changes:
            await worker.turns.run(worker.plan, worker.with_records([change]), LONGEST_S)
        loop.set_task_factory(None)

    workers.kit.call(project)
    assert (tasks, workers.kit.totals()) == ([], {"a": (20, 20)})
    assert len(threads) < 10  # a second thread starts if the first is not yet idle


@on("sqlite", "psycopg")
def test_the_checkpoint_decides_which_events_are_handled(workers: Workers) -> None:
    first, second, kit = workers.new(), workers.new(), workers.kit
    first.start("ab")
    second.finish(second.change("a"), second.change("b"))
    first.finish(first.append("a", 1, 2))
    first.append("a", 4)
    first.append("b", 1)  # the second worker gets no notice of this event
    second.finish(second.change("a", after=0), second.append("b", 2))
    assert (kit.totals(), second.opened) == ({"a": (7, 3), "b": (3, 2)}, ["b"])
    first.finish(first.change("a"), first.change("b", after=1))
    assert kit.totals() == {"a": (7, 3), "b": (3, 2)}


def test_an_idle_worker_does_not_touch_the_checkpoint_of_another_worker(workers: Workers) -> None:
    first, second = workers.new(), workers.new()
    first.start("a")
    for _ in range(2):
        first.finish(first.append("a", 1))
        rows = workers.kit.rows("SELECT * FROM pyesdb_checkpoint")
        second.finish(second.change("a"))
        assert workers.kit.rows("SELECT * FROM pyesdb_checkpoint") == rows
        assert second.opened == ["a"]  # once, for the id of the last handled event


def test_only_selected_events_up_to_the_head_are_handled(workers: Workers) -> None:
    kit, seen = workers.kit, list[int]()
    projection = Projection("seen", select.event_type("Counted"))
    projection.on()(lambda _, event: seen.append(event.position))
    worker = workers.new(projection)
    worker.start("a")
    worker.finish(worker.append("a", 1, type="Other"))
    assert (seen, kit.checkpoint()) == ([], [1])
    fed, read = worker.append("a", 1, 1), worker.append("a", 1, 1)
    worker.finish(replace(fed, head=2))
    worker.finish(replace(read, head=4, after=4))
    assert (seen, kit.checkpoint()) == ([2, 3, 4], [4])


def test_events_of_system_streams_are_not_handled(workers: Workers) -> None:
    projection, seen = Projection("seen"), list[str]()
    projection.on()(lambda _, event: seen.append(event.stream))
    worker = workers.new(projection)
    worker.start("a")
    store = workers.kit.db.store("a")
    store.append(None, [NewEvent("E"), NewEvent("E")])
    change = worker.change("a", after=0)
    system_event = msgspec.structs.replace(change.events[0], stream="$reserved")
    worker.finish(replace(change, events=[system_event, change.events[1]]))
    assert seen == ["$events"]


def test_a_transaction_is_limited_by_the_batch_size_and_the_number_of_stores(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = workers.new(workers.kit.projection(batch=4))
    worker.start("abc")
    worker.finish(worker.append("a", *[1] * 9))
    assert worker.batches.count == 3
    worker.finish(*[worker.append(store_id, 1, 1) for store_id in "abc"])
    assert worker.batches.count == 5
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.STORES_MAX", 1)
    worker.finish(*[worker.append(store_id, 1) for store_id in "abc"])
    assert worker.batches.count == 8
    assert workers.kit.totals() == {"a": (12, 12), "b": (3, 3), "c": (3, 3)}


@pytest.mark.parametrize("after", [0, None])
def test_stores_are_served_round_robin_when_the_time_of_a_turn_is_short(
    workers: Workers, after: int | None
) -> None:
    worker = workers.new(workers.kit.projection(batch=2))
    worker.start("abc")
    worker.append("a", *[1] * 6)
    for store_id in "bc":
        worker.append(store_id, 1)
    changes = [worker.change(store_id, after) for store_id in "abc"]
    positions = [[r.position for r in worker.run(*changes, turn_s=0)] for _ in range(4)]
    assert positions == [[2, 0, 0], [2, 1, 0], [2, 1, 1], [4, 1, 1]]


def test_a_stop_commits_the_stores_that_were_handled(workers: Workers) -> None:
    worker = workers.new(workers.calling(lambda *_: worker.turns.stop()))
    worker.start("ab")
    changes = [worker.append(store_id, 1, 1) for store_id in "ab"]
    assert [result.wait_s for result in worker.run(*changes)] == [inf, 0]
    assert worker.run(changes[1])[0].wait_s == 0
    assert workers.kit.totals() == {"a": (2, 2)}


# -- failures


@on(*SHARED)
def test_a_batch_is_repeated_without_the_store_whose_handler_fails(workers: Workers) -> None:
    broken = {"b"}
    worker = workers.new(
        workers.calling(lambda _, e: 1 / (e.store not in broken or e.position < 2))
    )
    worker.start("abc")
    changes = [worker.append(store_id, 1, 2) for store_id in "abc"]
    a, b, c = worker.run(*changes)
    assert isinstance(b.error, HandlerFailed)
    assert (b.error.store, b.model, a.error, c.error) == ("b", None, None, None)
    assert (workers.kit.totals(), worker.batches.count) == (dict.fromkeys("ac", (3, 2)), 1)
    broken.clear()
    worker.finish(*changes)
    assert workers.kit.totals() == dict.fromkeys("abc", (3, 2))


@on(*POSTGRES)
def test_stores_get_separate_transactions_after_an_error_that_names_no_store(
    workers: Workers,
) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("abc")
    kit.change("ALTER TABLE totals ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED")
    a, b, c = worker.run(worker.append("a", 1), worker.append("b", 1), worker.append("c", 2))
    assert (a.error, c.error, "duplicate key" in str(b.error)) == (None, None, True)
    assert (kit.totals(), kit.checkpoint()) == ({"a": (1, 1), "c": (2, 1)}, [0, 1, 1])


class Deadlock(Exception):
    sqlstate = "40P01"


def test_stores_get_separate_transactions_for_a_while_after_a_deadlock(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [Deadlock(), Deadlock()]

    def fail(*_: object) -> None:
        if errors:
            raise errors.pop()

    projection = workers.calling(fail)
    worker = workers.new(projection)
    worker.start("ab")
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.SEPARATE_S", 3600)
    for batches in 2, 4:
        worker.finish(worker.append("a", 1), worker.append("b", 1))
        assert worker.batches.count == batches
    assert workers.kit.totals() == dict.fromkeys("ab", (2, 2))

    other = workers.new(projection)
    other.finish(other.change("a"), other.change("b"))
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.SEPARATE_S", -1)
    errors.append(Deadlock())
    for batches in 2, 3:
        other.finish(other.append("a", 1), other.append("b", 1))
        assert other.batches.count == batches


@on("sqlite", "psycopg")
@pytest.mark.parametrize(
    "assignment", ["position = 1", "owner = 'other'"], ids=["position", "owner"]
)
def test_a_checkpoint_that_changes_during_the_transaction_is_not_advanced(
    workers: Workers, assignment: str
) -> None:
    statement = f"UPDATE pyesdb_checkpoint SET {assignment} WHERE store = 'b'"
    worker = workers.new(workers.calling(lambda tx, e: e.store == "b" and tx.execute(statement)))
    worker.start("ab")
    a, b = worker.run(worker.append("a", 1), worker.append("b", 1, 1))
    assert (a.error, type(b.error)) == (None, pyesdb.ProjectionBusy)
    assert workers.kit.totals() == {"a": (1, 1)}


def test_an_error_of_one_store_or_its_target_affects_no_other_store(workers: Workers) -> None:
    targets = dict.fromkeys("abc", workers.kit.target)
    worker = workers.new(into=targets.__getitem__)
    worker.start("abc")
    for store_id in "abc":
        worker.append(store_id, 1)
    changes = [worker.change(store_id) for store_id in "abc"]
    del targets["a"]
    workers.kit.db.remove_store("b")
    errors = [type(result.error) for result in worker.run(*changes)]
    assert errors == [KeyError, pyesdb.StoreRemoved, type(None)]
    assert workers.kit.totals() == {"c": (1, 1)}


def test_a_closed_database_ends_the_worker(workers: Workers) -> None:
    worker = workers.new()
    worker.start("a")
    worker.append("a", 1)
    change = worker.change("a")
    workers.kit.db.close()
    with pytest.raises(pyesdb.DatabaseClosed):
        worker.run(change)


@on("sqlite", "async-sqlite", "async-alchemy-sqlite", "async-psycopg")
def test_a_cancelled_error_from_a_handler_fails_only_its_store(workers: Workers) -> None:
    def cancel(_: Any, event: Any) -> None:
        if event.store == "b":
            raise asyncio.CancelledError

    worker = workers.new(workers.calling(cancel))
    worker.start("ab")
    a, b = worker.run(worker.append("a", 1), worker.append("b", 1))
    assert (a.error, a.wait_s, "raised CancelledError" in str(b.error)) == (None, inf, True)
    assert workers.kit.totals() == {"a": (1, 1)}


@on(*[kind for kind in SHARED if kind.startswith("async")])
def test_a_cancelled_turn_leaves_no_lock_and_no_partial_batch(workers: Workers) -> None:
    kit, running = workers.kit, list[asyncio.Task[Any]]()

    def cancel(_: Any, event: Any) -> None:
        if running and event.position == 2:
            kit.runner.loop.call_soon_threadsafe(running.pop().cancel)
            if not kit.waits:
                kit.runner.call(asyncio.sleep, 0)

    worker = workers.new(workers.calling(cancel))
    worker.start("ab")
    changes = [worker.append(store_id, 1, 1, 1) for store_id in "ab"]

    async def run_and_cancel() -> bool:
        task = asyncio.create_task(
            worker.turns.run(worker.plan, worker.with_records(changes), LONGEST_S)
        )
        running.append(task)
        await asyncio.wait([task])
        return task.cancelled()

    assert kit.call(run_and_cancel)
    workers.new(workers.calling(cancel)).finish(*changes)  # other handlers would start a check
    assert kit.totals() == dict.fromkeys("ab", (3, 3))


# -- beside others


@on(*SHARED)
def test_a_worker_waits_for_a_store_that_another_projector_holds(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    outside, store = kit.projection(), kit.call(kit.db.store, "b")
    worker.append("b", 1)
    with kit.running(outside.projector(store, kit.target)) as future:
        kit.until(lambda: reaches(kit.checkpoint(), [0, 1]), future)
        changes = [worker.append(store_id, 1) for store_id in "ab"]
        kit.until(lambda: reaches(kit.checkpoint(), [0, 2]), future)
        a, b = worker.run(*changes)
        assert (a.wait_s, a.blocked, b.blocked, b.error) == (inf, False, True, None)
        assert 0 < b.wait_s <= runner.BUSY_S
        assert workers.new().run(changes[1])[0].blocked
        monkeypatch.setattr(runner, "CHECK_S", 0.0)
        worker.finish(changes[1])
    assert future.result() is None
    worker.finish(worker.append("b", 1))
    assert kit.totals() == {"a": (1, 1), "b": (3, 3)}


@on("psycopg-pool", "alchemy-postgres")
def test_a_locked_row_stalls_no_other_store(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rebuild that has not got the projector's lock holds only the row."""
    import psycopg

    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    changes = [worker.append(store_id, 1) for store_id in "ab"]
    with psycopg.connect(kit.url) as holder:
        holder.execute("SET idle_in_transaction_session_timeout = '30s'")
        holder.execute("SELECT 1 FROM pyesdb_checkpoint WHERE store = 'a' FOR UPDATE")
        assert [result.blocked for result in worker.run(*changes)] == [True, False]
        assert workers.new().run(changes[0])[0].blocked
        monkeypatch.setattr(runner, "STALLED_S", 0.0)
        [stalled] = worker.run(worker.change("a"))
        assert (stalled.blocked, "position 0 of 1" in str(stalled.error)) == (True, True)
        assert worker.opened == []
    worker.finish(*changes)
    assert kit.totals() == dict.fromkeys("ab", (1, 1))


@on("psycopg", "psycopg-pool", "alchemy-postgres")
def test_a_running_rebuild_stalls_only_its_store(workers: Workers) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    worker.finish(worker.append("a", 1), worker.append("b", 1))
    inside, leave = threading.Event(), threading.Event()
    rebuilt = workers.calling(lambda *_: inside.set() or leave.wait(LONGEST_S))
    rebuild = kit.pool.submit(rebuilt.rebuild, kit.db.store("a"), kit.target)
    try:
        assert inside.wait(LONGEST_S)
        changes = [worker.append(store_id, 2) for store_id in "ab"]
        assert [result.blocked for result in worker.run(*changes)] == [True, False]
        assert kit.totals() == {"a": (1, 1), "b": (3, 2)}
    finally:
        leave.set()
    rebuild.result()
    until(lambda: not worker.run(*changes)[0].blocked)
    assert kit.totals() == dict.fromkeys("ab", (3, 2))


@on(*SHARED)
def test_the_worker_continues_after_a_rebuild_and_after_forget(workers: Workers) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("ab")
    worker.finish(worker.append("a", 1), worker.append("b", 1))
    changes = [worker.append(store_id, 2) for store_id in "ab"]
    kit.call(kit.projection().rebuild, kit.call(kit.db.store, "a"), kit.target)
    assert kit.call(kit.projection().forget, "b", kit.target)
    worker.finish(*changes)
    assert kit.totals() == dict.fromkeys("ab", (3, 2))


@on("sqlite", "psycopg")
def test_a_worker_with_a_higher_version_supersedes_the_lower_version(workers: Workers) -> None:
    kit = workers.kit
    old, new = workers.new(kit.projection(version=1)), workers.new(kit.projection(version=2))
    old.start("ab")
    new.finish(new.change("b"))
    a, b = old.run(old.append("a", 1), old.append("b", 1))
    assert (a.error, type(b.error)) == (None, ProjectionSuperseded)
    kit.db.create_store("later")
    assert isinstance(old.run(old.change("later"))[0].error, ProjectionSuperseded)
    assert kit.totals() == {"a": (1, 1)}


@on("sqlite", "async-psycopg-pool")
def test_a_worker_reports_an_event_that_another_release_has_skipped(workers: Workers) -> None:
    old, new = workers.new(), workers.new(wider(workers.kit))
    new.start("ab")
    old.finish(old.append("a", 1), old.append("b", 1, type="Added"))
    changes = [new.append(store_id, 2, type="Added") for store_id in "ab"]
    for _ in range(2):
        [a], [b] = map(new.run, changes)  # a check of the new handlers needs its own turn
        assert (a.error, type(b.error)) == (None, ProjectionGap)
    assert workers.kit.totals() == {"a": (3, 2)}
    old.finish(old.append("b", 4))
    assert workers.kit.totals() == {"a": (3, 2), "b": (4, 1)}


def test_the_gap_check_covers_concurrent_work_of_the_other_release(workers: Workers) -> None:
    old, new = workers.new(), workers.new(wider(workers.kit))
    workers.new(wider(workers.kit)).start("a")
    old.finish(old.append("a", 1))
    change = new.change("a")

    def open_store() -> Any:
        old.finish(old.append("a", 1, type="Added"))
        return change.open_store()

    [result] = new.run(replace(change, open_store=open_store))
    assert isinstance(result.error, ProjectionGap)
    assert result.error.position == 2


@on("sqlite", "psycopg")
def test_a_checkpoint_of_another_history_is_refused(workers: Workers) -> None:
    worker = workers.new()
    worker.start("abc")
    a, b, c = (worker.append(store_id, 1) for store_id in "abc")
    workers.kit.change("UPDATE pyesdb_checkpoint SET incarnation = 999 WHERE store = 'b'")
    results = worker.run(a, b, replace(c, history=History(c.history.incarnation, "another time")))
    assert [type(result.error) for result in results] == [type(None), *[pyesdb.HistoryChanged] * 2]
    assert workers.kit.totals() == {"a": (1, 1)}


def test_a_checkpoint_past_the_head_is_refused_only_if_the_store_has_lost_events(
    workers: Workers,
) -> None:
    worker = workers.new()
    worker.start("ab")
    outdated = worker.append("a", 1)
    workers.new().finish(worker.append("a", 1))
    workers.kit.change("UPDATE pyesdb_checkpoint SET position = 9 WHERE store = 'b'")
    a, b = worker.run(outdated, worker.append("b", 1))
    assert (a.wait_s, a.position, "has lost events" in str(b.error)) == (inf, 2, True)


def test_a_store_that_has_lost_events_is_refused_until_its_checkpoint_is_replaced(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker remembers the loss even if it cannot record it in the checkpoint."""
    monkeypatch.delattr("pyesdb.projections.checkpoints.checkpoint.Checkpoint.record_failure")
    worker = workers.new()
    worker.start("a")
    workers.kit.change("UPDATE pyesdb_checkpoint SET position = 2")
    for _ in range(4):  # the new events reach the checkpoint, and pass it
        assert isinstance(worker.run(worker.append("a", 1))[0].error, pyesdb.HistoryChanged)
    workers.kit.change("DELETE FROM pyesdb_checkpoint")
    worker.finish(worker.change("a"))
    assert workers.kit.totals() == {"a": (4, 4)}


def test_history_changed_is_raised_again_after_a_worker_has_taken_over_the_checkpoint(
    workers: Workers,
) -> None:
    workers.new().start("a")
    workers.kit.change("UPDATE pyesdb_checkpoint SET position = 2")
    worker = workers.new(workers.kit.projection(version=1))
    assert isinstance(worker.run(worker.append("a", 1))[0].error, pyesdb.HistoryChanged)
    assert isinstance(worker.run(worker.append("a", 1, 1))[0].error, pyesdb.HistoryChanged)


def test_an_outdated_handle_does_not_mark_a_checkpoint_as_lost(workers: Workers) -> None:
    def refuse() -> None:
        raise pyesdb.HistoryChanged("The store was replaced by an older copy.")

    worker = workers.new()
    worker.start("a")
    outdated = worker.append("a", 1)
    workers.new().finish(worker.append("a", 1))
    with patch.object(origin, "read_statistics", lambda _: refuse()):
        assert isinstance(worker.run(outdated)[0].error, pyesdb.HistoryChanged)
    worker.finish(worker.append("a", 1))


def test_a_store_is_retried_later_if_its_node_lags_behind_the_head(workers: Workers) -> None:
    worker = workers.new()
    worker.start("a")
    worker.append("a", 1)
    [result] = worker.run(replace(worker.change("a"), head=2, after=2))
    assert (result.wait_s, result.position, result.blocked) == (runner.RETRY_S, 1, False)


def test_a_locked_file_is_reported_although_a_turn_tries_only_one_store(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.projections.drivers.sqlite.BUSY_S", 0.001)
    monkeypatch.setattr(runner, "STALLED_S", 0.0)
    workers.new().start("ab")
    worker = workers.new()
    changes = [worker.append(store_id, 1) for store_id in "ab"]
    with closing(sqlite3.connect(workers.kit.file)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        worker.run(*changes, turn_s=0)
        for _ in range(2):
            results = worker.run(*changes, turn_s=0)
            assert [type(result.error) for result in results] == [pyesdb.ProjectionBusy] * 2
    worker.finish(*changes)


@on("psycopg")
def test_a_slow_store_gets_separate_turns_until_it_is_fast_again(workers: Workers) -> None:
    worker = workers.new()
    worker.start("ab")
    changes = [worker.append(store_id, 1) for store_id in "ab"]
    slow, waiting = worker.run(*changes, turn_s=0)
    assert (slow.position, slow.model) == (1, None)
    assert waiting.model is not None
    assert worker.run(changes[0])[0].model is None
    assert worker.run(worker.append("a", 1))[0].model == waiting.model
