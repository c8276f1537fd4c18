"""`Worker.check` and `pyesdb work --check`. Only stores that were checked and agree give code 0."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.worker import SomeStoresFailed
from tests.support.cli.command_tree import ANSWERS
from tests.support.programs import library
from tests.support.projections.fixtures import Server, postgres  # noqa: F401  (a fixture)
from tests.support.waiting import reaches
from tests.support.worker.harness import Harness, counted, result_of

Command = Callable[..., Any]
STORES = ["t-a", "t-b", "t-c"]
ALL = "--check", "counts", "--all"
in_both_apis = pytest.mark.parametrize("is_async", [False, True])


def release(rig: Harness, *, into: Any = None, before: Callable[[Any], object] = id) -> Any:
    """A worker that counts each store's events, and calls `before` for each."""
    counts = (AsyncProjection if rig.is_async else Projection)("counts")
    counts.owns("counts", store="store")

    @counts.setup
    def create_table(tx: Any) -> None:
        tx.execute("CREATE TABLE IF NOT EXISTS counts (store TEXT PRIMARY KEY, n INT, sum INT)")

    @counts.on("E")
    def count(tx: Any, event: Any) -> None:
        before(event)
        upsert = "INSERT INTO counts VALUES (?, 1, 0) ON CONFLICT DO UPDATE SET n = n + 1"
        tx.execute(upsert, (event.store,))

    worker = rig.worker()
    worker.projection(counts, into=into or rig.into("all"))
    return worker


def projected(rig: Harness, **options: Any) -> Any:
    worker = release(rig, **options)
    for store_id in STORES:
        rig.db.create_store(store_id).append("s", [NewEvent("E"), NewEvent("E")])
    result_of(worker.run_until_idle())
    return worker


def execute(path: Path, statement: str) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(statement)


def edit(rig: Harness, store_id: str, file: str = "all") -> None:
    execute(rig.into(file), f"UPDATE counts SET n = 7 WHERE store = '{store_id}'")


def fail_in(store_id: str, error: BaseException) -> Callable[[Any], None]:
    def fail(event: Any) -> None:
        if event.store == store_id:
            raise error

    return fail


def outcomes(results: Any) -> dict[str, bool]:
    return {result.store: result.ok for result in result_of(results)}


def test_a_difference_is_reported_for_its_store_until_a_rebuild(rig: Harness) -> None:
    worker, progress, reported = projected(rig), list[object](), list[object]()
    rig.db.create_store("other")
    edit(rig, "t-b")
    call = worker.check(
        "counts", on_progress=lambda *counts: progress.append(counts), on_result=reported.append
    )
    results = result_of(call)
    assert outcomes(results) == {"t-a": True, "t-b": False, "t-c": True}
    assert (reported, progress) == (list(results), [(0, 3), (1, 3), (2, 3), (3, 3)])
    assert (results.ok, bool(results), counted(rig.into("all"), "t-b")) == (False, False, (7, 0))
    result_of(worker.rebuild("counts", store_id="t-b"))
    results = result_of(worker.check("counts"))
    assert (results.ok, bool(results), len(results)) == (True, True, 3)


def test_one_store_is_checked_with_the_progress_of_its_replay(rig: Harness) -> None:
    worker, progress = projected(rig), list[object]()
    edit(rig, "t-b")
    call = worker.check("counts", store_id="t-b", on_progress=lambda *now: progress.append(now))
    assert (outcomes(call), progress[-1]) == ({"t-b": False}, (2, 2))


def test_a_function_gives_each_store_its_own_read_model(rig: Harness) -> None:
    worker = projected(rig, into=rig.into)
    edit(rig, "t-c", file="t-c")
    assert outcomes(worker.check("counts")) == {"t-a": True, "t-b": True, "t-c": False}


def test_a_check_ends_at_the_checkpoint_and_moves_none(local: Harness) -> None:
    worker = projected(local)
    local.db.store("t-a").append("s", NewEvent("E"))
    local.db.create_store("t-empty")
    results = worker.check("counts")
    assert [(result.ok, result.position) for result in results] == [(True, 2)] * 3 + [(True, 0)]
    assert worker.lag("counts") == 1


def test_a_store_whose_events_were_never_projected_does_not_pass(
    local: Harness, command: Command
) -> None:
    worker = projected(local)
    local.db.create_store("t-new").append("s", NewEvent("E"))
    answer = command(worker, *ALL)
    assert (answer.code, "Failed for 1 store: t-new" in answer.err) == (2, True)


def test_a_running_worker_continues_after_a_check(rig: Harness) -> None:
    worker = projected(rig)
    with rig.running(worker):
        for count in 3, 4:
            assert all(outcomes(release(rig).check("counts")).values())
            rig.db.store("t-a").append("s", NewEvent("E"))
            rig.until(lambda count=count: reaches(counted(rig.into("all"), "t-a")[0], count))


def test_one_stores_error_does_not_hide_the_other_results(rig: Harness) -> None:
    projected(rig)
    edit(rig, "t-c")
    worker = release(rig, before=fail_in("t-a", ValueError("broken")))
    with pytest.raises(SomeStoresFailed, match="1 of 3 stores: t-a") as caught:
        result_of(worker.check("counts"))
    assert isinstance(caught.value.errors["t-a"], HandlerFailed)
    assert outcomes(caught.value.results) == {"t-b": True, "t-c": False}
    assert caught.value.__notes__ == ["The rows differ from their events in: t-c"]
    with pytest.raises(HandlerFailed):
        result_of(worker.check("counts", store_id="t-a"))


def test_a_store_that_is_removed_meanwhile_is_left_out(local: Harness) -> None:
    def remove_the_next(result: Any) -> None:
        if result.store == "t-a":
            local.db.remove_store("t-b")

    results = projected(local).check("counts", on_result=remove_the_next)
    assert outcomes(results) == {"t-a": True, "t-c": True}


def test_a_store_is_not_left_out_because_another_store_is_missing(
    local: Harness, command: Command
) -> None:
    def into(store_id: str) -> Path:
        if store_id == "t-b":
            local.db.store("settings").info()
        return local.into("all")

    projected(local)
    answer = command(release(local, into=into), *ALL)
    assert (answer.code, "Failed for 1 store: t-b" in answer.err) == (3, True)


def test_an_error_of_a_callback_ends_the_check(local: Harness) -> None:
    def fail(_result: object) -> None:
        raise BrokenPipeError

    projected(local)
    replayed = list[Any]()
    with pytest.raises(BrokenPipeError):
        release(local, before=replayed.append).check("counts", on_result=fail)
    assert {event.store for event in replayed} == {"t-a"}


def test_a_frozen_store_is_checked_unless_it_has_no_checkpoint(
    local: Harness, command: Command
) -> None:
    worker = projected(local)
    local.db.copy_store("t-a", "t-copy")
    for store_id in "t-a", "t-copy":
        local.db.freeze_store(store_id)
    edit(local, "t-a")
    assert outcomes(worker.check("counts")) == {"t-a": False, "t-b": True, "t-c": True}
    answer = command(worker, *ALL)
    assert (answer.code, "copies of other stores: t-copy." in answer.err) == (1, True)


@pytest.mark.parametrize(
    "arguments",
    [{"store_id": "../x"}, {"store_id": 7}, {"on_progress": 7}, {"on_result": "print"}],
    ids=str,
)
def test_bad_arguments_are_refused(local: Harness, arguments: dict[str, object]) -> None:
    with pytest.raises(pyesdb.RequestError):
        projected(local).check("counts", **arguments)


@in_both_apis
@pytest.mark.parametrize(
    ("statement", "kind"),
    [
        ("UPDATE counts SET n = 7 WHERE store = 't-b'", "changed"),
        ("DELETE FROM counts WHERE store = 't-b'", "missing"),
        ("INSERT INTO counts VALUES ('t-empty', 1, 0)", "extra"),
    ],
)
def test_each_kind_of_difference_gives_exit_code_1(
    local: Harness, command: Command, statement: str, kind: str, *, is_async: bool
) -> None:
    local.is_async = is_async
    local.db.create_store("t-empty")
    worker, store_id = projected(local), "t-empty" if kind == "extra" else "t-b"
    answer = command(worker, *ALL)
    summary = "checked counts in 4 stores: no row differs (6 events replayed, nothing was changed)"
    assert (answer.code, answer.lines, answer.err) == (0, [summary], "")

    execute(local.into("all"), statement)
    [result] = result_of(worker.check("counts", store_id=store_id))
    answer = command(worker, "--check", "counts", "--store", store_id)
    assert (answer.code, answer.out) == (1, result.describe() + "\n")
    assert "--rebuild counts --store ID" in answer.err
    answer = command(worker, *ALL)
    assert (answer.code, answer.lines[:-1]) == (1, result.describe().splitlines())
    assert "rows differ in 1 store " in answer.lines[-1]
    answer = command(worker, "--check", "counts", "--store", "t-a")
    assert (answer.code, answer.out.startswith("t-a: ")) == (0, True)

    answer = command(worker, *ALL, "--json")
    documents = [msgspec.convert(document, ANSWERS["work check"]) for document in answer.documents]
    [document] = [document for document in documents if not document.ok]
    assert (answer.code, len(documents), answer.err) == (1, 4, "")
    assert (document.store, getattr(document, kind), document.tables) == (store_id, 1, ("counts",))
    assert [example.kind for example in document.examples] == [kind]


@in_both_apis
def test_a_failed_store_never_gives_exit_code_0(
    local: Harness, command: Command, *, is_async: bool
) -> None:
    local.is_async = is_async
    projected(local)
    worker = release(local, before=fail_in("t-a", ValueError("broken")))
    answer = command(worker, *ALL)
    assert (answer.code, answer.out, "Failed for 1 store: t-a" in answer.err) == (9, "", True)
    assert command(worker, "--check", "counts", "--store", "t-a").code == 9
    edit(local, "t-c")
    answer = command(worker, *ALL)
    assert (answer.code, answer.out.startswith("t-c: ")) == (9, True)
    answer = command(worker, *ALL, "--json")
    assert [(d["store"], d["ok"]) for d in answer.documents] == [("t-b", True), ("t-c", False)]
    assert (answer.code, answer.error["store"]) == (9, "t-a")


def test_any_exception_of_a_store_is_json_too(local: Harness, command: Command) -> None:
    projected(local)
    worker = release(local, into={"t-b": local.into("all")}.__getitem__)
    answer = command(worker, *ALL, "--json")
    errors = [json.loads(line) for line in answer.err.splitlines()]
    assert (answer.code, [d["store"] for d in answer.documents]) == (1, ["t-b"])
    assert [(e["store"], e["message"]) for e in errors] == [
        ("t-a", "KeyError: 't-a'"),
        ("t-c", "KeyError: 't-c'"),
    ]


def test_an_interrupted_check_prints_the_differences_so_far(
    local: Harness, command: Command
) -> None:
    projected(local)
    edit(local, "t-a")
    answer = command(release(local, before=fail_in("t-b", KeyboardInterrupt())), *ALL)
    assert (answer.code, answer.out.startswith("t-a: ")) == (130, True)
    assert "checked counts" not in answer.out
    assert counted(local.into("all"), "t-b") == (2, 0)


@pytest.mark.slow
def test_an_async_worker_checks_a_read_model_in_postgresql(
    local: Harness,
    command: Command,
    postgres: Server,  # noqa: F811
) -> None:
    local.is_async = True
    url, counts = postgres.url(postgres.schema()), AsyncProjection("counts")
    counts.owns("seen", store="store")

    @counts.on("E")
    async def insert(tx: Any, event: Any) -> None:
        await tx.execute("INSERT INTO seen VALUES (%s, %s)", (event.store, event.position))

    worker = local.worker()
    worker.projection(counts, into=url)
    for store_id in STORES:
        local.db.create_store(store_id).append("s", NewEvent("E"))
    with library("psycopg").connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE seen (store text, position int)")
        result_of(worker.run_until_idle())
        assert command(worker, *ALL).code == 0
        connection.execute("INSERT INTO seen VALUES ('t-c', 1)")
    answer = command(worker, *ALL, "--json")
    assert (answer.code, [document["extra"] for document in answer.documents]) == (1, [0, 0, 1])


def test_an_unreachable_read_model_ends_the_check(local: Harness, command: Command) -> None:
    projected(local)
    address = f"postgresql:///shop?host={local.folder}"  # the directory has no socket
    answer = command(release(local, into=address), *ALL)
    [line] = answer.err.splitlines()
    assert (answer.code, answer.out, "The read model failed" in line) == (1, "", True)


def test_a_wrong_path_of_the_read_model_does_not_pass(local: Harness, command: Command) -> None:
    projected(local)
    assert command(release(local, into=local.into("typo")), *ALL).code == 2
    assert not local.into("typo").exists()


@in_both_apis
def test_a_check_of_no_store_does_not_pass(
    local: Harness, command: Command, *, is_async: bool
) -> None:
    local.is_async = is_async
    local.db.create_store("other")
    worker, typo = release(local), local.folder / "typo"
    answer = command(worker, *ALL)
    assert (answer.code, answer.out, "No store was checked" in answer.err) == (1, "", True)
    assert command(worker, *ALL, "--json").code == 1
    assert not result_of(worker.check("counts"))
    assert (command(worker, *ALL, "--data", str(typo)).code, typo.exists()) == (3, False)
    assert command(worker, "--check", "counts", "--store", "t-missing").code == 3
    answer = command(worker, "--check", "counts", "--store", "other")
    assert (answer.code, "Nothing was checked" in answer.err) == (2, True)


def test_a_projection_without_owns_is_refused_once(local: Harness, command: Command) -> None:
    projected(local)
    worker = local.worker()
    projection = Projection("counts")
    projection.on("E")(lambda *_: None)
    worker.projection(projection, into=local.into("all"))
    answer = command(worker, *ALL)
    [line] = answer.err.splitlines()
    assert (answer.code, "owns" in line) == (2, True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--check counts", "needs either --store ID or --all"),
        ("--check counts --all --store t-a", "needs either --store ID or --all"),
        ("--all", "--all needs --check"),
        ("--rebuild counts --all", "--all needs --check"),
        ("--check counts --all --rebuild counts", "cannot be combined"),
        ("--check counts --all --no-atomic", "needs --rebuild"),
        ("--check typo --all", "no projection named 'typo'"),
    ],
)
def test_wrong_options_are_refused(
    local: Harness, command: Command, options: str, message: str
) -> None:
    answer = command(release(local), *options.split())
    assert (answer.code, message in answer.err) == (2, True)


def test_a_repeated_store_option_applies_to_each_store(local: Harness, command: Command) -> None:
    worker = projected(local)
    for store_id in STORES:
        edit(local, store_id)
    both = "--store", "t-a", "--store", "t-b", "--store", "t-a"
    answer = command(worker, "--check", "counts", *both, "--json")
    assert (answer.code, [d["store"] for d in answer.documents]) == (1, ["t-a", "t-b"])
    answer = command(worker, "--rebuild", "counts", *both)
    assert (answer.code, answer.out) == (0, "rebuilt counts for 2 stores\n")
    assert [result.ok for result in worker.check("counts")] == [True, True, False]

    answer = command(worker, "--rebuild", "counts", "--store", "t-typo", "--store", "t-c")
    assert (answer.code, "Failed for 1 store: t-typo" in answer.err) == (3, True)
    assert worker.check("counts")
    assert command(worker, "--accept-loss", "counts", "--store", "t-typo", *both).code == 3

    for store_id in STORES:
        local.db.remove_store(store_id)
    assert command(worker, "--forget", "counts", *both, "--yes").code == 0
    assert [leftover.store_id for leftover in worker.leftovers("counts")] == ["t-c"]


def test_a_store_option_before_the_command_is_ignored_with_a_warning(
    local: Harness, command: Command
) -> None:
    worker = projected(local)
    for store_id in STORES:
        edit(local, store_id)
    check = "--check", "counts", "--json"

    for others in ["--all"], ["--store", "t-b"]:
        answer = command(worker, *check, *others, before=["--store", "t-a"])
        assert (answer.code, answer.out) == (2, "")
        assert "Put --store after `work`" in answer.err

    answer = command(worker, *check, "--store", "t-a", before=["--store", "t-a"])
    assert [document["store"] for document in answer.documents] == ["t-a"]
