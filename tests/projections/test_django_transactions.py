"""`wait_for`, `status`, `forget` and `run_until_idle` inside the caller's `atomic()`."""

from contextlib import closing
from typing import Any

import pytest

import pyesdb
from pyesdb import select
from pyesdb.projections.read_models.locks import FileLocks, lock_key
from pyesdb.projections.transactions.origin import Origin
from pyesdb.worker import Worker
from tests.support.programs import library
from tests.support.projections.django_databases import django_connection
from tests.support.projections.kits import Kit

pytestmark = pytest.mark.slow
in_both = pytest.mark.parametrize("kit", ["django-sqlite", "django-postgres"], indirect=True)


def atomic(kit: Kit) -> Any:
    return library("django.db.transaction").atomic(kit.target.alias)


@in_both
@pytest.mark.parametrize("commits", [True, False], ids=["commit", "rollback"])
def test_calls_join_the_transaction_and_leave_its_end_to_the_caller(
    kit: Kit, commits: bool
) -> None:
    projection, position = kit.projection(), kit.append("a", 1).position
    kit.catch_up(projection)
    with atomic(kit):
        kit.run_sql(kit.target, "INSERT INTO totals VALUES ('own', '', 0, 0)")
        projection.wait_for(kit.store, kit.target, position)
        assert kit.status(projection).lag == 0
        assert projection.forget("s", kit.target)
        assert list(kit.totals()) == ["a"]
        kit.target.set_rollback(not commits)
    assert (list(kit.totals()), kit.checkpoint()) == ((["own"], []) if commits else (["a"], [1]))


@in_both
def test_a_failed_forget_leaves_the_transaction_usable(kit: Kit) -> None:
    def fail(tx: Any, store_id: str) -> None:
        kit.run_sql(tx, "DELETE FROM totals")
        kit.run_sql(tx, "SELECT x FROM nowhere")

    broken = type(kit.projection())("totals")
    broken.reset(fail)
    with atomic(kit):
        assert not broken.forget("s", kit.target)  # no table exists yet
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    with atomic(kit):
        with pytest.raises(library("django.db").Error, match="nowhere"):
            broken.forget("s", kit.target)
        kit.run_sql(kit.target, "UPDATE totals SET n = 7")
    assert (kit.totals(), kit.checkpoint()) == ({"a": (7, 1)}, [1])


@pytest.mark.parametrize("kit", ["django-postgres"], indirect=True)
def test_wait_for_sees_what_is_projected_while_it_waits(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    projection, pauses = kit.projection(), list[float]()

    async def project_meanwhile(_origin: Origin, seconds: float) -> None:
        pauses.append(seconds)
        kit.pool.submit(kit.catch_up, projection).result()

    monkeypatch.setattr(Origin, "sleep", project_meanwhile)
    with atomic(kit):
        for number in 1, 2:  # the first wait begins without any table
            projection.wait_for(kit.store, kit.target, kit.append("a", 1).position, timeout=60)
            assert len(pauses) == number


@pytest.mark.parametrize(
    ("kit", "kind"),
    [
        ("django-sqlite", "SQLite"),
        ("django-postgres", "REPEATABLE READ"),
        ("django-postgres", "SERIALIZABLE"),
    ],
    indirect=["kit"],
)
def test_wait_for_refuses_only_a_wait_that_cannot_end(kit: Kit, kind: str) -> None:
    projection, projected = kit.projection(), kit.append("a", 1).position
    kit.catch_up(projection)
    pending = kit.append("a", 2).position
    with atomic(kit):
        if kind != "SQLite":
            kit.run_sql(kit.target, f"SET TRANSACTION ISOLATION LEVEL {kind}")
        projection.wait_for(kit.store, kit.target, projected)
        with pytest.raises(pyesdb.RequestError, match=f"{kind}.*non_atomic_requests"):
            projection.wait_for(kit.store, kit.target, pending, timeout=60)
    with pytest.raises(pyesdb.DeadlineExceeded):
        projection.wait_for(kit.store, kit.target, pending, timeout=0.1)


@in_both
def test_run_until_idle_refuses_a_projection_into_a_tests_transaction(kit: Kit) -> None:
    worker = Worker(kit.db, prefix="s")
    worker.projection(kit.projection(), into=lambda _: kit.target)
    worker.run_until_idle()
    kit.append("a", 1)
    with atomic(kit), pytest.raises(pyesdb.RequestError, match="TransactionTestCase"):
        worker.run_until_idle()
    assert kit.totals() == {}


@in_both
def test_consumers_and_other_databases_run_beside_a_tests_transaction(kit: Kit) -> None:
    worker, positions = Worker(kit.db, prefix="s"), list[int]()
    worker.consumer("mails", select.everything)(lambda _, event: positions.append(event.position))
    kit.append("a", 1)
    with django_connection(kit.folder / "other.db") as other, atomic(kit):
        worker.projection(kit.projection(), into=other)
        worker.run_until_idle()
        assert (positions, worker.lag("totals")) == ([1], 0)


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
def test_forget_says_that_a_worker_may_wait_for_the_transaction(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.projections.one_store.access.FORGET_WAIT_S", 0)
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    with closing(FileLocks(str(kit.target.settings_dict["NAME"]))) as locks, atomic(kit):
        assert locks.take(lock_key("totals", "s"))  # as a worker does before it begins
        with pytest.raises(pyesdb.ProjectionBusy, match="remove the store before"):
            kit.projection().forget("s", kit.target)
    assert kit.checkpoint() == [1]


@in_both
@pytest.mark.parametrize("way", ["version", "atomic", "in batches"])
def test_a_rebuild_drops_the_callbacks_of_handled_events(kit: Kit, way: str) -> None:
    def declare(version: int) -> Any:
        projection = kit.projection(version=version, batch=2)
        projection.on("Mailed")(send_mail)
        return projection

    def send_mail(_tx: Any, event: pyesdb.RecordedEvent) -> None:
        kit.target.on_commit(lambda: mails.append(event.position))

    mails: list[int] = []
    kit.append("a", 0, 0, 0, type="Mailed")
    kit.catch_up(declare(0))
    kit.append("a", 0, 0, type="Mailed")
    if way == "version":
        kit.catch_up(declare(1))
    else:
        kit.rebuild(declare(0), atomic=way == "atomic")
    assert mails == [1, 2, 3, 4, 5]
