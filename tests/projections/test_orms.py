"""Handlers write the models of SQLAlchemy's ORM and of Django exactly once."""

from collections.abc import Iterator
from contextlib import nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event, orm
from sqlalchemy.exc import IntegrityError

import pyesdb
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.projections.drivers.django_orm import DjangoModel
from pyesdb.worker import AsyncWorker, Worker
from tests.support.projections.fixtures import kit_of
from tests.support.projections.kits import RARELY, TABLE, Kit, needs_postgres
from tests.support.waiting import reaches

pytestmark = pytest.mark.slow


class Base(orm.DeclarativeBase):
    pass


class Total(Base):
    __tablename__ = "totals"
    stream: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    n: orm.Mapped[int]
    c: orm.Mapped[int]


@cache
def django_total() -> Any:
    from django.db import models

    class DjangoTotal(models.Model):
        stream = models.TextField(primary_key=True)
        n, c = models.BigIntegerField(), models.BigIntegerField()

        class Meta:
            app_label, db_table = "tests", "totals"

    return DjangoTotal


@pytest.fixture(params=sorted(RARELY))
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(request.param, tmp_path, request)
    yield made
    made.close()


def insert_rows(kit: Kit, *, in_batches: bool = False, after: Any = lambda _: None) -> Any:
    """Inserts a row for each event's `n`, without a flush. The same `n` twice violates the key."""

    def insert(tx: Any, events: Any) -> None:
        for one in events if in_batches else [events]:
            values = {"stream": str(one.json()["n"]), "n": one.position, "c": 1}
            if "django" in kit.kind:
                django_total().objects.using(tx.alias).create(**values)
            else:
                tx.add(Total(**values))
        return after(tx)

    async def insert_async(tx: Any, events: Any) -> None:
        if (pending := insert(tx, events)) is not None:
            await pending

    projection: Any = (AsyncProjection if kit.is_async else Projection)("totals")
    projection.setup(kit.hook(TABLE))
    projection.owns("totals", store=None)
    register = projection.on_batch if in_batches else projection.on
    register("Counted")(insert_async if kit.is_async else insert)
    return projection


@pytest.mark.parametrize("in_batches", [False, True], ids=["single", "batch"])
def test_a_failed_write_names_its_event_and_leaves_no_row(kit: Kit, in_batches: bool) -> None:
    projection = insert_rows(kit, in_batches=in_batches)
    kit.append("a", 1, 2)
    assert kit.catch_up(projection).lag == 0
    assert kit.totals() == {"1": (1, 1), "2": (2, 1)}
    kit.append("a", 3, 1, 4)
    with pytest.raises(HandlerFailed, match="event 4") as caught:
        kit.catch_up(projection)
    assert type(caught.value.__cause__).__name__ == "IntegrityError"
    assert (len(kit.totals()), kit.checkpoint()) == (2, [2])
    kit.change("DELETE FROM totals WHERE stream = '1'")
    kit.catch_up(projection)
    assert kit.totals() == {"2": (2, 1), "3": (3, 1), "1": (4, 1), "4": (5, 1)}


@pytest.mark.parametrize("kit", ["django-sqlite", "django-postgres"], indirect=True)
@pytest.mark.parametrize("in_worker", [False, True], ids=["projector", "worker"])
@pytest.mark.parametrize("numbers", [(3, 1), (1, 2, 3, 4), (1, 3), (3,)], ids=str)
def test_a_deferred_foreign_key_names_its_event(
    kit: Kit, in_worker: bool, numbers: tuple[int, ...]
) -> None:
    key = "PRIMARY KEY REFERENCES known DEFERRABLE INITIALLY DEFERRED"
    kit.change("CREATE TABLE known (stream TEXT PRIMARY KEY)")
    kit.change("INSERT INTO known VALUES ('1'), ('2'), ('4'), ('5')")
    kit.change(TABLE.replace("PRIMARY KEY", key))
    projection, worker, valid = insert_rows(kit), Worker(kit.db, prefix="s"), numbers.index(3)
    worker.projection(projection, into=kit.target)
    run = worker.run_until_idle if in_worker else lambda: kit.catch_up(projection)
    kit.append("a", *numbers)
    with pytest.raises(HandlerFailed, match=f"event {valid + 1} .*IntegrityError"):
        run()
    assert f"event {valid + 1} " in kit.status(projection).error
    assert (len(kit.totals()), kit.checkpoint()) == (valid, [valid])
    kit.change("INSERT INTO known VALUES ('3')")
    run()
    assert kit.totals() == {str(n): (position, 1) for position, n in enumerate(numbers, 1)}


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
def test_a_stop_during_the_search_for_that_event_skips_none(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.db import IntegrityError

    commit, outcomes = DjangoModel.commit, ["setup", "violation", "stop"]

    async def scripted_commit(model: DjangoModel, stopped: Any) -> bool:
        outcome = outcomes.pop(0) if outcomes else ""
        if outcome == "violation":
            raise IntegrityError
        if outcome == "stop":  # as if a reader had blocked the commit until then
            projection.stop()
            await model.rollback()
            return False
        return await commit(model, stopped)

    monkeypatch.setattr(DjangoModel, "commit", scripted_commit)
    projection = insert_rows(kit)
    kit.append("a", 1, 2)
    projection.run(kit.store, kit.target)
    assert (outcomes, kit.totals(), kit.checkpoint()) == ([], {}, [0])


@pytest.mark.long
@pytest.mark.parametrize("kit", sorted(filter(needs_postgres, RARELY)), indirect=True)
def test_a_running_worker_continues_after_a_restart_of_postgresql(kit: Kit, postgres: Any) -> None:
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="s")
    worker.projection(insert_rows(kit), into=kit.target)
    kit.append("a", 1)
    kit.call(worker.run_until_idle)
    with kit.running(worker) as run:
        kit.append("a", 2)
        kit.until(lambda: reaches(kit.checkpoint(), [2]), run)
        with postgres.stopped():
            kit.append("a", 3)
        kit.append("a", 4)
        kit.until(lambda: reaches(kit.checkpoint(), [4]), run)
    assert kit.totals() == {str(n): (n, 1) for n in (1, 2, 3, 4)}


def test_a_worker_writes_models(kit: Kit) -> None:
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db)
    worker.projection(insert_rows(kit), into=kit.target)
    for number in 1, 2:
        kit.append("a", number)
        kit.call(worker.run_until_idle)
    assert kit.totals() == {"1": (1, 1), "2": (2, 1)}


@pytest.mark.parametrize("kit", ["alchemy-sqlite-session"], indirect=True)
def test_a_sessions_own_commit_does_not_end_the_transaction(kit: Kit) -> None:
    kit.append("a", 1, 2, 1)
    with pytest.raises(HandlerFailed, match="event 3"):
        kit.catch_up(insert_rows(kit, after=lambda tx: tx.commit()))
    assert kit.totals() == {}


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
def test_django_runs_only_the_callbacks_of_committed_calls(kit: Kit) -> None:
    from django.db import transaction

    calls, failures = list[str](), [KeyError()]

    def register(tx: Any) -> None:
        transaction.on_commit(lambda: calls.append("sent") or 1 / (2 - len(calls)), tx.alias)
        if failures:
            raise failures.pop()

    kit.append("a", 1, 2)
    kit.catch_up(insert_rows(kit, in_batches=True, after=register))
    assert (calls, len(kit.totals())) == (["sent", "sent"], 2)
    with transaction.atomic(kit.target.alias), pytest.raises(pyesdb.RequestError, match="atomic"):
        kit.catch_up(insert_rows(kit))


@pytest.mark.parametrize("options", [[], ["binds"], ["bind", "binds"]], ids=repr)
def test_a_sessionmaker_needs_one_engine(lite: Kit, options: list[str]) -> None:
    values = {
        "bind": create_engine(f"sqlite:///{lite.file}"),
        "binds": {Total: create_engine("sqlite://")},
    }
    lite.target = orm.sessionmaker(**{option: values[option] for option in options})
    with pytest.raises(pyesdb.RequestError, match="one engine"):
        Worker(lite.db).projection(lite.projection(), into=lite.target)
    with pytest.raises(pyesdb.RequestError, match="one engine"):
        lite.catch_up(lite.projection())
    assert not lite.file.exists()


@pytest.mark.parametrize("kit", ["alchemy-sqlite-session"], indirect=True)
def test_a_session_neither_reports_an_early_commit_nor_uses_another_connection(kit: Kit) -> None:
    engine, commits = kit.target.kw["bind"], list[object]()

    class Routing(orm.Session):
        def get_bind(self, *_: Any, **__: Any) -> Any:
            return engine

    event.listen(kit.target, "after_commit", commits.append)
    kit.append("a", 1)
    kit.catch_up(insert_rows(kit))
    kit.append("a", 2)
    kit.target = orm.sessionmaker(engine, class_=Routing)
    with pytest.raises((HandlerFailed, pyesdb.RequestError), match="another connection"):
        kit.catch_up(insert_rows(kit))
    assert (commits, list(kit.totals())) == ([], ["1"])


SESSIONS = sorted(kind for kind in RARELY if "session" in kind)


def in_session(kit: Kit, use: Any) -> Any:
    """Calls `use` with the synchronous session after each insert."""
    return insert_rows(kit, after=lambda tx: tx.run_sync(use) if kit.is_async else use(tx))


@pytest.mark.parametrize("kit", SESSIONS, indirect=True)
def test_a_caught_error_of_a_flush_loses_no_row(kit: Kit) -> None:
    def swallow(session: orm.Session, *, is_nested: bool = False) -> None:
        session.flush()
        with suppress(IntegrityError), session.begin_nested() if is_nested else nullcontext():
            session.add(Total(stream="shared", n=0, c=0))
            session.flush()

    kit.append("a", 1, 2)
    with pytest.raises(HandlerFailed, match=r"event 2.*begin_nested"):
        kit.catch_up(in_session(kit, swallow))
    kit.catch_up(in_session(kit, partial(swallow, is_nested=True)))
    assert sorted(kit.totals()) == ["1", "2", "shared"]


@pytest.mark.parametrize("kit", SESSIONS, indirect=True)
def test_a_handler_that_closes_its_session_loses_no_row(kit: Kit) -> None:
    kit.append("a", 1, 2)
    kit.catch_up(insert_rows(kit, after=lambda tx: tx.close()))
    assert sorted(kit.totals()) == ["1", "2"]


def test_a_worker_refuses_a_scoped_session(lite: Kit) -> None:
    with pytest.raises(pyesdb.RequestError, match="session_factory"):
        Worker(lite.db).projection(lite.projection(), into=orm.scoped_session(orm.sessionmaker()))
