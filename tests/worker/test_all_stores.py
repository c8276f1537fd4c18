"""What a worker's object does for all stores without running: status, rebuilds, and removals."""

import asyncio
import inspect
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import HandlerFailed, ProjectionSuperseded, RebuildRefused
from pyesdb.testing import frozen_clock
from pyesdb.worker import SomeStoresFailed, StoreLag
from pyesdb.worker.consumers.deploys import format_selector, is_superseded
from pyesdb.worker.declaration import ProjectionPlan
from tests.support.cli.command_tree import ANSWERS
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, counted, result_of

Command = Callable[..., Any]


def release(rig: Harness, version: int, *, into: Any = None, **handlers: Any) -> Any:
    """A worker whose projection `counts` has this version, and further handlers by event type."""
    worker = rig.worker()
    projection = rig.projection(version, auto_rebuild=False)
    for event_type, handler in handlers.items():
        projection.on(event_type)(handler)
    worker.projection(projection, into=into or rig.into("all"))
    return worker


def fill(rig: Harness, **types: str) -> None:
    """Create the store t-NAME with one event for each word."""
    for name, words in types.items():
        rig.db.create_store(f"t-{name}").append("s", [NewEvent(word) for word in words.split()])


def ignore(*_: object) -> None:
    pass


def fail(*_: object) -> None:
    raise ValueError("no currency")


def change_checkpoint(rig: Harness, assignment: str, store_id: str) -> None:
    with closing(sqlite3.connect(rig.into("all"), isolation_level=None)) as connection:
        connection.execute(f"UPDATE pyesdb_checkpoint SET {assignment} WHERE store = '{store_id}'")


def test_behind_lists_each_kind_of_stale_store_and_an_outdated_rebuild_repairs_them(
    rig: Harness,
) -> None:
    fill(rig, current="E", frozen="E", gap="E New E", old="E", restored="E", unknown="E")
    result_of(release(rig, 1).run_until_idle())
    new = release(rig, 2, New=ignore)
    for name in "current", "restored", "unknown":
        result_of(new.rebuild("counts", store_id=f"t-{name}"))
    change_checkpoint(rig, "built = NULL", "t-unknown")
    change_checkpoint(rig, "incarnation = 999", "t-restored")
    rig.db.store("t-frozen").append("s", NewEvent("E"))
    rig.db.freeze_store("t-frozen")
    fill(rig, unstarted="E E")

    entries = result_of(new.behind("counts"))
    assert [(e.store_id, e.lag, e.version, e.outdated, (e.error or "")[:10]) for e in entries] == [
        ("t-frozen", 0, 1, True, ""),
        ("t-gap", 2, 1, True, "Projection"),
        ("t-old", 0, 1, True, ""),
        ("t-restored", None, None, True, "HistoryCha"),
        ("t-unknown", 0, None, False, ""),
        ("t-unstarted", 2, None, False, ""),
    ]
    assert {e.store_id: e.loss for e in entries if e.loss} == {"t-restored": "history"}
    result_of(new.rebuild("counts", store_id="t-restored", outdated=True))
    assert result_of(new.lag("counts")) == 4
    totals: list[int] = []
    for _ in range(2):
        rebuild = new.rebuild("counts", outdated=True, on_progress=lambda _, n: totals.append(n))
        assert result_of(rebuild) == []
    assert (totals, result_of(new.behind("counts"))) == ([*[5] * 6, 0], [])


def test_behind_shows_the_failures_of_a_worker_that_has_ended(rig: Harness) -> None:
    fill(rig, a="E", b="Bad E")
    worker = release(rig, 0, Bad=fail)
    worker.consumer("notes", select.event_type("Bad"), max_retries=0)(fail)
    assert result_of(worker.behind("notes")) == [
        StoreLag("t-a", "notes", 1),
        StoreLag("t-b", "notes", 2),
    ]
    with rig.running(worker):
        rig.until(
            lambda: (
                any(entry.error for entry in result_of(worker.behind("counts")))
                and any(info.parked for info in rig.db.store("t-b").subscriptions())
                and counted(rig.into("all"), "t-a")[0]
            )
        )
    [stuck] = result_of(worker.behind("counts"))
    assert (stuck.store_id, stuck.lag, stuck.version, stuck.outdated) == ("t-b", 2, 0, False)
    [parked] = [entry for entry in result_of(worker.behind("notes")) if entry.error]
    assert all("no currency" in entry.error for entry in (stuck, parked))


def test_a_rebuild_with_keep_going_continues_and_names_all_failed_stores(rig: Harness) -> None:
    fill(rig, a="E", b="E Bad", c="E", d="Bad", e="E")
    result_of(release(rig, 1).run_until_idle())
    new = release(rig, 2, Bad=fail)
    with pytest.raises(HandlerFailed, match="after 1 of 5 stores"):
        result_of(new.rebuild("counts"))
    with pytest.raises(SomeStoresFailed, match=r"2 of 5 stores: t-b, t-d\..*no currency") as caught:
        result_of(new.rebuild("counts", keep_going=True))
    assert {store_id: type(error) for store_id, error in caught.value.errors.items()} == {
        "t-b": HandlerFailed,
        "t-d": HandlerFailed,
    }
    assert [entry.store_id for entry in result_of(new.behind("counts"))] == ["t-b", "t-d"]
    assert counted(rig.into("all"), "t-b") == (1, 1)


def test_stop_ends_a_rebuild_despite_keep_going(local: Harness) -> None:
    fill(local, a="Stop E", b="E")
    worker = release(local, 0, Stop=lambda *_: worker.plans["counts"].projection.stop())
    worker.plans["counts"].projection.batch = 1
    with pytest.raises(pyesdb.Ended, match="was stopped"):
        worker.rebuild("counts", keep_going=True)
    assert counted(local.into("all"), "t-b") == (0, 0)


def test_collecting_the_error_of_a_store_does_not_end_the_task_that_raised_it(
    local: Harness,
) -> None:
    fill(local, **dict.fromkeys("abcdefghijkl", "E"))
    local.is_async = True

    async def main() -> None:
        failure = asyncio.get_running_loop().create_future()

        async def connect_forever() -> None:
            try:
                fail()
            except ValueError as error:
                failure.set_result(error)
            await asyncio.Event().wait()

        def into(_: str) -> None:
            raise LookupError from failure.result()

        connecting = connect_forever()
        task = asyncio.create_task(connecting)
        await failure
        with pytest.raises(SomeStoresFailed) as caught:
            await release(local, 0, into=into).rebuild("counts", keep_going=True)
        assert inspect.getcoroutinestate(connecting) == inspect.CORO_SUSPENDED
        task.cancel()
        errors = caught.value.errors.values()
        assert [error.__traceback__ is not None for error in errors] == [True] * 10 + [False] * 2

    asyncio.run(main())


def test_behind_lists_a_frozen_store_whose_version_is_unknown(local: Harness) -> None:
    fill(local, a="E", b="E")
    worker = release(local, 1)
    worker.run_until_idle()
    change_checkpoint(local, "built = NULL", "t-a")
    for store_id in "t-a", "t-b":
        local.db.store(store_id).append("s", NewEvent("E"))
        local.db.freeze_store(store_id)
    assert worker.behind("counts") == [StoreLag("t-a", "counts", 0)]


def test_a_rebuild_sets_up_each_read_model_once(local: Harness) -> None:
    fill(local, a="E", b="E", c="E")
    for into, expected in (local.into("all"), 1), (local.into, 3):
        worker, calls = release(local, 0, into=into), list[int]()
        worker.run_until_idle()
        worker.plans["counts"].projection.setup(calls.append)
        worker.rebuild("counts")
        assert len(calls) == expected


def test_an_unreachable_postgresql_aborts_the_run_only_if_all_stores_share_it(
    local: Harness, tmp_path: Path
) -> None:
    fill(local, a="E", b="E")
    down = f"postgresql:///shop?host={tmp_path}"  # the directory has no socket
    partly = release(local, 0, into=lambda name: down if name == "t-a" else local.into(name))
    with pytest.raises(SomeStoresFailed, match="1 of 2 stores: t-a"):
        partly.rebuild("counts", keep_going=True)
    assert [(entry.store_id, entry.lag) for entry in partly.behind("counts")] == [("t-a", None)]
    with pytest.raises(Exception, match="has stopped after 0 of 2 stores"):
        release(local, 0, into=down).behind("counts")


def consuming(rig: Harness, name: str, selected: Any = select.everything, **options: Any) -> Any:
    worker = rig.worker(prefix=options.pop("prefix", "t-"), name="shop")
    worker.consumer(name, selected, **options)(fail if "max_retries" in options else ignore)
    return worker


def test_behind_lists_a_consumer_that_cannot_run(rig: Harness, command: Command) -> None:
    def errors(name: str, selected: Any = select.everything, **options: Any) -> str:
        entries = result_of(consuming(rig, name, selected, **options).behind(name))
        return "".join(entry.error for entry in entries)

    fill(rig, a="E")
    result_of(consuming(rig, "mails").run_until_idle())
    paid = select.event_type("Paid")
    assert "select.everything, but the worker's consumer has select.event_type('Paid')" in errors(
        "mails", paid
    )
    assert command(consuming(rig, "mails", paid), "--status").code == 1
    assert errors("mails-2", paid, replaces="mails") == ""
    result_of(consuming(rig, "mails-2", paid, replaces="mails").run_until_idle())
    assert "was replaced by 'mails-2'" in errors("mails")
    assert "was replaced by 'mails-2'" in errors("mails-3", replaces="mails")
    assert errors("mails-2", paid, replaces="mails") == ""
    assert errors("mails-3", replaces=["mails", "mails-2"]) == ""
    rig.db.store("t-a").save_subscription("mails-3", select.everything, after="end")
    assert "can continue only one" in errors("mails-3", replaces="mails-2")


def test_a_formatted_selector_evaluates_to_the_same_selector() -> None:
    first = select.event_type("A", "B") & select.tags("x") & select.payload({"n": 1, "s": "1"})
    selector = first | select.stream("s") & select.pattern(stream="s*", type="*d")
    assert eval(format_selector(selector)) == selector


def test_status_reports_frozen_stores(local: Harness, command: Command) -> None:
    def two_lines(*_: object) -> None:
        raise ValueError("no\ncurrency")

    fill(local, a="E", b="E")
    worker = release(local, 0, Bad=two_lines)
    worker.run_until_idle()
    local.db.store("t-b").append("s", NewEvent("Bad"))
    local.db.freeze_store("t-b")
    answer = command(worker, "--status")
    assert (answer.code, answer.out) == (0, "all stores that are not frozen are up to date\n")
    assert "1 frozen store was not checked" in answer.err
    local.db.thaw_store("t-b")
    with pytest.raises(HandlerFailed):
        worker.run_until_idle()
    local.db.freeze_store("t-b")
    answer = command(worker, "--status")
    _, row, error, *_ = answer.out.splitlines()
    assert (answer.code, row.rstrip().endswith("see below")) == (1, True)
    assert error.startswith("counts in t-b: HandlerFailed: ")
    assert "no currency" in error
    assert error.endswith("skip the event with --skip counts --store t-b.")


@pytest.mark.parametrize(("version", "count"), [(0, 1), (2, 4)])
def test_the_outdated_option_rebuilds_the_stores_that_status_lists(
    local: Harness, command: Command, version: int, count: int
) -> None:
    fill(local, frozen="E", old="E", unknown="E")
    release(local, 0).run_until_idle()
    change_checkpoint(local, "built = NULL", "t-unknown")
    fill(local, copy="E", unstarted="E")
    local.db.create_store("t-empty")
    for store_id in "t-copy", "t-frozen":
        local.db.freeze_store(store_id)
    worker = release(local, version)
    assert len(worker.behind("counts")) == count
    assert (f"rebuilds {count} stores" in command(worker, "--status").err) == bool(version)
    assert f"for {count} store" in command(worker, "--rebuild", "counts", "--outdated").out
    assert worker.behind("counts") == []


def test_the_command_passes_a_rebuilds_option_on(local: Harness, command: Command) -> None:
    fill(local, a="E")
    worker = release(local, 1)
    with patch.object(
        ProjectionPlan, "rebuild", autospec=True, side_effect=ProjectionPlan.rebuild
    ) as rebuild:
        assert command(worker, "--rebuild", "counts", "--no-atomic").code == 0
    assert rebuild.call_args.args[3].atomic is False
    assert "needs --rebuild" in command(worker, "--no-atomic").err


def test_an_older_release_does_not_rebuild_outdated_stores(
    local: Harness, command: Command
) -> None:
    fill(local, a="E")
    release(local, 1).run_until_idle()
    with pytest.raises(RebuildRefused):
        release(local, 3).run_until_idle()
    fill(local, b="E")
    release(local, 3).rebuild("counts", store_id="t-b")
    assert command(release(local, 1), "--rebuild", "counts", "--outdated").code == 4
    with pytest.raises(ProjectionSuperseded, match="Nothing was rebuilt"):
        release(local, 2).rebuild("counts", outdated=True)
    assert [entry.version for entry in release(local, 3).behind("counts")] == [1]


def test_a_rebuild_leaves_out_a_frozen_copy_unless_it_is_named(
    rig: Harness, command: Command
) -> None:
    fill(rig, a="E", copy="E")
    rig.db.freeze_store("t-copy")
    worker, shared = release(rig, 0), rig.into("all")
    answer = command(worker, "--rebuild", "counts")
    assert (answer.code, answer.err.count("other stores: t-copy.")) == (0, 1)
    assert (counted(shared, "t-a"), counted(shared, "t-copy")) == ((1, 1), (0, 0))
    result_of(worker.rebuild("counts", store_id="t-copy"))
    assert counted(shared, "t-copy") == (1, 1)
    assert command(worker, "--rebuild", "counts").err == ""


def test_a_consumer_is_not_removed_while_another_worker_declares_it(rig: Harness) -> None:
    fill(rig, a="E", b="E")
    store, other = rig.db.store("t-a"), consuming(rig, "billing", prefix="t-a")
    rig.db.store("t-b").save_subscription("billing", select.everything)

    def removes_elsewhere() -> bool:
        try:
            return result_of(rig.worker(prefix="t-b").remove_consumer("billing")) == ["t-b"]
        except pyesdb.ConflictError:  # the worker has not reported its stores yet
            return False

    with rig.running(other):
        rig.until(
            lambda: equals([(one.lag, one.in_flight) for one in store.subscriptions()], [(0, 0)])
        )
        with pytest.raises(pyesdb.ConflictError, match=r"worker 'shop' .*Nothing was removed"):
            result_of(rig.worker().remove_consumer("billing"))
        rig.until(removes_elsewhere)
    assert result_of(rig.worker().remove_consumer("billing")) == ["t-a"]


def test_an_old_worker_cannot_create_a_removed_consumer_again(rig: Harness) -> None:
    def declare(name: str, **options: Any) -> Any:
        worker = rig.worker()
        worker.consumer(name, select.everything, **options)(rig.note)
        return worker

    fill(rig, a="E")
    store, first, second = rig.db.store("t-a"), declare("mails"), declare("post", replaces="mails")
    for worker in first, second:
        result_of(worker.run_until_idle())
    result_of(rig.worker().remove_consumer("post"))
    third = declare("letters", replaces="post")
    for name, worker in {"mails": first, "post": second, "letters": third}.items():
        with pytest.raises(pyesdb.SubscriptionAlreadyExists, match="was removed") as caught:
            result_of(worker.run_until_idle())
        assert is_superseded(caught.value)
        assert "was removed" in result_of(worker.behind(name))[0].error
    assert (store.subscriptions(), rig.handled) == ([], [("t-a", 1)])

    store.save_subscription("post", select.everything, after="end")
    assert result_of(second.behind("post")) == []
    store.append("s", NewEvent("E"))
    result_of(second.run_until_idle())
    store.remove_subscription("post")  # leaves no mark
    result_of(declare("post").run_until_idle())
    assert [position for _, position in rig.handled] == [1, 2, 1, 2]


def test_a_consumer_is_not_removed_until_its_leases_end(local: Harness) -> None:
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        fill(local, a="E", b="E")
        for store_id in "t-a", "t-b":
            local.db.store(store_id).save_subscription("mails", select.everything, ack_timeout=60)
        with suppress(pyesdb.SubscriptionRemoved), local.db.store("t-b").consume("mails") as held:
            assert held.get(30)
            with pytest.raises(pyesdb.ConflictError, match="'t-b' has 1 event in flight"):
                local.worker().remove_consumer("mails")
            clock.move(seconds=61)
            assert local.worker().remove_consumer("mails") == ["t-a", "t-b"]


@pytest.mark.parametrize(
    ("options", "pending"),
    [({"delay": timedelta(days=1)}, "1 deferred and 0"), ({"max_retries": 0}, "0 deferred and 1")],
)
def test_pending_events_are_dropped_only_on_request(
    local: Harness, command: Command, options: dict[str, Any], pending: str
) -> None:
    fill(local, a="E")
    store = local.db.store("t-a")
    with local.running(consuming(local, "mails", **options)):
        local.until(lambda: any(one.deferred or one.parked for one in store.subscriptions()))
    answer = command(local.worker(), "--remove-consumer", "mails", "--yes")
    assert (answer.code, pending in answer.err, len(store.subscriptions())) == (4, True, 1)
    assert command(local.worker(), "--remove-consumer", "mails", "--discard-pending").code == 0
    assert not store.subscriptions()


def test_removing_a_deleted_consumer_lets_a_scavenge_erase(rig: Harness) -> None:
    fill(rig, a="E", frozen="E", never="E", z="E")
    rig.db.create_store("other")
    for store_id in "t-a", "t-frozen", "t-z", "other":
        rig.db.store(store_id).save_subscription("mails", select.everything)
    for store_id in "t-frozen", "t-never":
        rig.db.freeze_store(store_id)
    store = rig.db.store("t-z")
    store.delete_stream("s")
    assert store.scavenge().events == 0

    for name, replaces in ("mails", None), ("mails-2", "mails"):
        worker = rig.worker()
        worker.consumer(name, select.everything, replaces=replaces)(ignore)
        with pytest.raises(pyesdb.RequestError, match="Nothing was removed"):
            result_of(worker.remove_consumer("mails"))
    assert result_of(rig.worker().remove_consumer("mails")) == ["t-a", "t-z"]
    rig.db.thaw_store("t-frozen")
    assert result_of(rig.worker().remove_consumer("mails")) == ["t-frozen"]
    assert store.scavenge().events == 1
    assert len(rig.db.store("other").subscriptions()) == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_status_reports_an_outdated_store_until_it_is_rebuilt(
    local: Harness, command: Command, *, is_async: bool
) -> None:
    fill(local, a="E", b="E Bad")
    local.is_async = is_async
    old, broken, new = release(local, 1), release(local, 2, Bad=fail), release(local, 2, Bad=ignore)
    lagging = command(old, "--status")
    assert (lagging.code, lagging.out.split()[6:10]) == (0, ["counts", "t-a", "1", "unknown"])
    result_of(old.run_until_idle())
    assert command(old, "--status").out == "all stores are up to date\n"
    assert command(broken, "--rebuild", "counts").code == 9
    answer = command(new, "--status")
    assert (answer.code, "1, outdated" in answer.out, "--outdated" in answer.err) == (1, True, True)
    [document] = command(new, "--status", "--json").documents
    assert msgspec.convert(document, ANSWERS["work"]).store == "t-b"
    assert command(new, "--rebuild", "counts", "--outdated").out == "rebuilt counts for 1 store\n"
    assert command(new, "--status").code == 0


@pytest.mark.parametrize("is_async", [False, True])
def test_the_commands_do_not_report_success_for_the_wrong_database(
    local: Harness, command: Command, tmp_path: Path, *, is_async: bool
) -> None:
    local.is_async, typo = is_async, tmp_path / "typo"
    worker = release(local, 0)
    assert command(worker, "--status").out == "this worker has no stores\n"
    for task in ["--status"], ["--remove-consumer", "mails"], ["--rebuild", "counts"]:
        answer = command(worker, *task, "--data", str(typo))
        assert (answer.code, "DatabaseNotFound" in answer.err, typo.exists()) == (3, True, False)
    with pytest.raises(pyesdb.DatabaseNotFound):
        result_of(worker.lag("counts", typo))
    assert command(worker, "--rebuild", "counts").out == "rebuilt counts for 0 stores\n"


def test_the_rebuild_command_reports_any_exception_of_a_store(
    local: Harness, command: Command
) -> None:
    fill(local, a="E", b="E")
    worker = release(local, 0, into={"t-b": local.into("t-b")}.__getitem__)
    answer = command(worker, "--rebuild", "counts")
    assert (answer.code, "KeyError: t-a" in answer.err, local.count("t-b")) == (1, True, 1)


def test_the_command_removes_a_consumer(local: Harness, command: Command) -> None:
    fill(local, a="E", b="E")
    for store_id in "t-a", "t-b":
        local.db.store(store_id).save_subscription("mails", select.everything)
    local.db.freeze_store("t-a")
    worker = release(local, 0)
    answer = command(worker, "--remove-consumer", "mails")
    assert (answer.code, "keep subscription 'mails': t-a. Leave" in answer.err) == (0, True)
    local.db.thaw_store("t-a")
    assert command(worker, "--remove-consumer", "mails").out == "removed mails from 1 store\n"
    answer = command(worker, "--remove-consumer", "mials", "--yes")
    assert (answer.code, "Check the name" in answer.err) == (3, True)


@pytest.mark.parametrize(
    "options",
    [
        "--outdated",
        "--store t-a",
        "--yes",
        "--discard-pending",
        "--json",
        "--status --rebuild x",
        "--status --listen 1",
        "--outdated --accept-loss x",
        "--accept-loss x --rebuild x",
        "--accept-loss",
    ],
)
def test_an_option_without_effect_is_refused(command: Command, options: str) -> None:
    answer = command(None, *options.split())
    assert (answer.code, options.split(maxsplit=1)[0] in answer.err) == (2, True)
