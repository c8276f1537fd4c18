"""Two releases of a projection at one checkpoint, changed tables, and stores that are gone."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import Projection, ProjectionGap, ProjectionSuperseded, RebuildRefused
from pyesdb.projections.checkpoints.selections import SELECTIONS_MAX, decode_uses
from tests.support.projections.fixtures import kit_of
from tests.support.projections.kits import TABLE, UPSERT, WRONG, Kit
from tests.support.projections.turns import Workers, on
from tests.support.waiting import reaches


def wider(kit: Kit, event_type: str = "Added", **options: Any) -> Any:
    """The kit's projection with a handler for one more type, and without `auto_rebuild`."""
    projection = kit.projection(auto_rebuild=False, **options)
    handler = kit.handler(UPSERT, lambda e: {"stream": e.stream, "store": e.store, **e.json()})
    projection.on(event_type)(handler)
    return projection


def script(kit: Kit, *statements: str) -> Any:
    """A hook that runs several statements."""

    def plain(tx: Any) -> None:
        for statement in statements:
            kit.run_sql(tx, statement)

    async def waiting(tx: Any) -> None:
        for statement in statements:
            await kit.run_sql(tx, statement)

    return waiting if kit.waits else plain


def gap_of(kit: Kit, projection: Any) -> int:
    with pytest.raises(ProjectionGap) as caught:
        kit.catch_up(projection)
    return caught.value.position


def assert_outdated(kit: Kit, projection: Any) -> None:
    with pytest.raises(RebuildRefused, match="are outdated"):
        kit.catch_up(projection)


def test_a_lower_version_is_refused_until_it_rebuilds(kit: Kit) -> None:
    old, new = kit.projection(version=1), wider(kit, version=2)
    kit.append("a", 1)
    kit.catch_up(old)
    kit.rebuild(new)
    kit.append("a", 10, type="Added")
    unversioned = kit.projection()
    unversioned.setup(kit.hook(WRONG))  # it must not run
    for projection in old, unversioned:
        with pytest.raises(ProjectionSuperseded) as caught:
            kit.catch_up(projection)
        assert caught.value.version == 2
    with pytest.raises(ProjectionSuperseded):
        kit.call(old.forget, "s", kit.target)
    assert kit.status(old).position == 1
    kit.catch_up(new)
    assert kit.totals() == {"a": (11, 2)}

    kit.rebuild(old)
    kit.append("a", 2)
    assert_outdated(kit, new)
    kit.catch_up(old)
    assert kit.totals() == {"a": (3, 2)}


def test_a_rebuild_with_a_higher_version_ends_a_running_projector(kit: Kit) -> None:
    old, new = kit.projection(version=1), wider(kit, version=2)
    kit.append("a", 1)
    with kit.running(old.projector(kit.store, kit.target)) as future:
        kit.until(lambda: reaches(kit.status(old).position, 1), future)
        kit.call(new.rebuild, kit.store, kit.other)
        kit.append("a", 10, type="Added")
        kit.append("a", 2)
        kit.until(lambda: future.done() or reaches(kit.checkpoint(), [3]))
    assert isinstance(future.exception(), ProjectionSuperseded)
    kit.catch_up(new)
    assert kit.totals() == {"a": (13, 3)}


def test_a_new_store_inherits_the_projection_version_of_a_shared_read_model(lite: Kit) -> None:
    lite.catch_up(wider(lite, version=2))
    lite.store = lite.db.create_store("later")
    lite.append("a", 1, type="Added")
    with pytest.raises(ProjectionSuperseded):
        lite.catch_up(lite.projection(version=1))
    lite.catch_up(lite.projection(version=2))
    assert gap_of(lite, wider(lite, version=2)) == 1


@on("sqlite")
def test_a_handler_that_is_added_to_a_running_worker_hides_no_gap(workers: Workers) -> None:
    kit = workers.kit
    projection = kit.projection()
    worker = workers.new(projection)
    worker.start(["first"])
    projection.on("Added")(kit.handler(WRONG, lambda _: {}))
    kit.append("a", 10, type="Added")
    kit.append("a", 1)
    worker.finish(worker.change("s"))
    [(text,)] = kit.rows("SELECT selections FROM pyesdb_checkpoint WHERE store = 's'")
    assert [use.selection.types for use in decode_uses(text)] == [{"Counted"}]


def test_the_checkpoint_of_a_removed_store_hides_no_gap_in_a_new_store(kit: Kit) -> None:
    old, new = kit.projection(), wider(kit)
    for store_id, projections in ("gone", [old]), ("kept", [old, new]), ("later", [old]):
        kit.store = kit.call(kit.db.create_store, store_id)
        kit.append("a", 1, type="Other" if store_id == "kept" else "Added")
        for projection in projections:
            kit.catch_up(projection)
    assert gap_of(kit, new) == 1


def test_a_projection_with_a_wider_selector_reports_the_event_that_it_has_missed(kit: Kit) -> None:
    old, new = kit.projection(), wider(kit)
    for projection, event_type in (old, "Counted"), (new, "Added"), (old, "Other"), (new, "Added"):
        kit.append("a", 1, type=event_type)
        kit.catch_up(projection)
    kit.append("a", 1, 1, type="Added")
    kit.catch_up(old)
    assert [gap_of(kit, new), gap_of(kit, new)] == [5, 5]
    kit.catch_up(old)
    kit.rebuild(new)
    kit.catch_up(new)
    assert kit.totals() == {"a": (5, 5)}


def test_a_new_selection_checks_the_events_before_its_first_run(lite: Kit) -> None:
    lite.append("a", 1, type="Added")
    lite.catch_up(lite.projection())
    assert_outdated(lite, wider(lite, version=1))
    assert gap_of(lite, wider(lite)) == 1


def test_the_gap_error_suggests_a_version(lite: Kit) -> None:
    lite.catch_up(wider(lite))
    lite.append("a", 1, type="Added")
    lite.catch_up(lite.projection())
    with pytest.raises(ProjectionGap, match="version="):
        lite.catch_up(wider(lite))


@pytest.mark.parametrize(
    "narrow",
    [select.stream("a"), select.tags("x"), select.pattern(stream="a*"), select.payload({"n": 1})],
)
def test_a_narrower_selector_leaves_a_gap_only_if_it_skips_an_event(lite: Kit, narrow: Any) -> None:
    old = lite.projection(select=narrow)
    new = lite.projection(select=select.everything, auto_rebuild=False)
    lite.catch_up(new)
    lite.store.append("a", NewEvent("Counted", {"n": 1}, tags=["x"]))
    lite.append("b", 2, type="Other")
    lite.catch_up(old)
    lite.catch_up(new)
    lite.append("b", 2)
    lite.catch_up(old)
    assert gap_of(lite, new) == 3


def test_a_gap_is_found_regardless_of_the_order_of_a_selectors_alternatives(lite: Kit) -> None:
    a, b = select.stream("a"), select.tags("b")
    lite.catch_up(lite.projection(select=a | b))
    lite.append("a", 1)
    lite.catch_up(lite.projection(select=b))
    assert gap_of(lite, lite.projection(select=b | a, auto_rebuild=False)) == 1


def test_a_gap_is_found_after_a_third_release_has_run(lite: Kit) -> None:
    widest = lite.projection(auto_rebuild=False)
    widest.on()(lambda *_: None)
    lite.catch_up(wider(lite))
    lite.append("a", 1, type="Added")
    lite.catch_up(lite.projection())
    lite.catch_up(wider(lite, "Other"))
    assert gap_of(lite, wider(lite)) == 1
    assert gap_of(lite, widest) == 1


def test_a_checkpoint_stores_a_limited_number_of_past_selectors(lite: Kit) -> None:
    for number in range(SELECTIONS_MAX + 2):
        lite.catch_up(wider(lite, f"Type{number}"))
    [(text,)] = lite.rows("SELECT selections FROM pyesdb_checkpoint")
    assert len(decode_uses(text)) == SELECTIONS_MAX


@pytest.mark.parametrize("version", [-1, 2**63, "2", 1.0, True, None])
def test_an_invalid_version_is_refused(version: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="version"):
        Projection("p", version=version)


def test_a_failed_setup_leaves_the_rows_and_a_rebuild_adds_tables_and_indexes(kit: Kit) -> None:
    kit.append("a", 1, 2)
    kit.catch_up(kit.projection())
    new = kit.projection(version=1)
    tables = "CREATE TABLE IF NOT EXISTS notes (note TEXT)", TABLE
    new.setup(script(kit, *tables, WRONG))
    with pytest.raises(Exception, match="nowhere"):
        kit.rebuild(new)
    kit.catch_up(kit.projection())
    assert kit.totals() == {"a": (3, 2)}
    new.setup(script(kit, *tables, "CREATE INDEX IF NOT EXISTS by_n ON totals (n)"))
    assert kit.rebuild(new).built == 1
    assert (kit.totals(), kit.rows("SELECT note FROM notes")) == ({"a": (3, 2)}, [])


def test_a_first_rebuild_raises_the_error_of_its_setup(lite: Kit) -> None:
    projection = lite.projection()
    projection.setup(lite.hook(WRONG))
    with pytest.raises(Exception, match="nowhere"):
        lite.rebuild(projection)


def test_forget_deletes_the_rows_and_the_checkpoint_of_one_store(kit: Kit) -> None:
    projection = kit.projection()
    assert kit.call(projection.stores, kit.target) == []
    for store_id in "kept", "gone":
        kit.store = kit.call(kit.db.create_store, store_id)
        kit.append(store_id, 1)
        kit.catch_up(projection)
    kit.call(kit.db.remove_store, "gone")
    assert kit.call(projection.stores, kit.target) == ["gone", "kept"]
    assert [kit.call(projection.forget, "gone", kit.target) for _ in range(2)] == [True, False]
    assert kit.totals() == {"kept": (1, 1)}
    assert kit.call(projection.stores, kit.target) == ["kept"]


def test_forget_creates_no_file_and_interrupts_no_projector(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.projections.one_store.access.FORGET_WAIT_S", 0.05)
    projection = lite.projection()
    assert not projection.forget("s", lite.file)
    assert not lite.file.exists()
    with pytest.raises(pyesdb.InvalidStoreId):
        projection.forget(lite.store, lite.file)
    lite.append("a", 1)
    with lite.running(projection.projector(lite.store, lite.file)) as future:
        lite.until(lambda: bool(lite.totals_or_none()), future)
        with pytest.raises(pyesdb.ProjectionBusy):
            projection.forget("s", lite.file)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["psycopg-pool", "async-psycopg-pool"])
@pytest.mark.parametrize(
    ("rows", "cursor"),
    [("dict_row", "Cursor"), ("scalar_row", "RawCursor"), ("namedtuple_row", "ClientCursor")],
)
def test_a_pooled_connection_is_reused_and_keeps_its_row_and_cursor_factories(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, rows: str, cursor: str
) -> None:
    with closing(kit_of(kind, tmp_path, request)) as kit:
        import psycopg.rows

        factories = {
            "row_factory": getattr(psycopg.rows, rows),
            "cursor_factory": getattr(psycopg, "Async" * kit.is_async + cursor),
        }
        kit.target = kit.call(type(kit.target), kit.url, min_size=1, kwargs=factories, open=False)
        kit.call(kit.target.open)
        kit.stack.callback(kit.call, kit.target.close)
        projection, connections = kit.projection(), list[Any]()
        projection.setup(lambda tx: tx.execute(TABLE))
        projection.on("Noted")(lambda tx, _: connections.append(tx) or tx.execute("SELECT 1"))
        for position in 1, 2:
            kit.append("a", 1, type="Noted")
            assert kit.catch_up(projection).position == position
        assert connections[0] is connections[1]
        assert connections[0].row_factory is factories["row_factory"]
