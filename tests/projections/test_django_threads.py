"""A worker's threads treat Django's connections as requests do."""

from typing import Any

import pytest

from pyesdb import NewEvent, select
from pyesdb.worker import Worker
from tests.support.programs import library
from tests.support.projections.kits import TABLE, Kit
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("timeout", [None, 60])]


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
@pytest.mark.parametrize(("max_age", "count"), [(0, 3), (600, 1)])
def test_a_consumer_obeys_conn_max_age_until_its_thread_ends(
    kit: Kit, timeout: int | None, max_age: int, count: int
) -> None:
    kit.target.settings_dict["CONN_MAX_AGE"] = max_age
    worker, wrappers = Worker(kit.db, prefix="s", concurrency=1), dict[object, Any]()

    @worker.consumer("mails", select.everything, timeout=timeout)
    def mail(store: object, event: object) -> None:
        kit.run_sql(kit.target, "SELECT 1")
        wrappers[kit.target.connection] = library("django.db").connections[kit.target.alias]

    kit.append("a", 1, 2, 3)
    worker.run_until_idle()
    assert len(wrappers) == count
    until(lambda: not any(wrapper.connection for wrapper in wrappers.values()))


@pytest.mark.parametrize("kit", ["django-postgres"], indirect=True)
def test_an_idle_worker_holds_no_connection_of_the_pool(kit: Kit, timeout: int | None) -> None:
    if library("django").VERSION < (5, 1):
        pytest.skip("Django has had a pool since 5.1")
    kit.target.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    kit.stack.callback(kit.target.close_pool)
    worker = Worker(kit.db, prefix="s")
    register = worker.consumer("mails", select.everything, timeout=timeout)
    register(lambda store, event: kit.run_sql(kit.target, "SELECT 1") and None)
    kit.append("a", 1)
    with kit.running(worker) as run:
        kit.until(lambda: equals(worker.lag("mails"), 0), run)
        statistics = kit.target.pool.get_stats()
    assert (statistics["requests_num"], statistics["pool_available"]) == (1, 1)


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
def test_threads_share_the_database_of_djangos_tests(kit: Kit, timeout: int | None) -> None:
    kit.target.settings_dict["NAME"] = f"file:{kit.target.alias}?mode=memory&cache=shared"
    kit.run_sql(kit.target, TABLE)
    kit.stack.callback(kit.target.connection.close)
    worker, projection = Worker(kit.db, prefix="t-"), kit.projection()
    worker.projection(projection, into=kit.target)

    @worker.consumer("mails", select.everything, timeout=timeout)
    def mail(store: Any, event: Any) -> None:
        kit.run_sql(kit.target, "SELECT count(*) FROM totals")
        projection.wait_for(store, kit.target, event.position, timeout=50)
        kit.run_sql(kit.target, "UPDATE totals SET c = c + 1 WHERE store = :id", id=store.id)

    for number in range(12):
        kit.db.create_store(f"t-{number}").append(f"a-{number}", NewEvent("Counted", {"n": 1}))
    worker.run_until_idle(timeout=100)
    assert kit.target.connection.execute("SELECT n, c FROM totals").fetchall() == [(1, 2)] * 12


@pytest.mark.parametrize("kit", ["django-sqlite"], indirect=True)
@pytest.mark.parametrize("kind", ["consumer", "projection"])
def test_the_query_log_of_debug_does_not_grow(kit: Kit, timeout: int | None, kind: str) -> None:
    worker, counts = Worker(kit.db, prefix="s", concurrency=1), list[int]()

    def handle(*_: object) -> None:
        kit.run_sql(kit.target, "SELECT 'large'")
        counts.append(sum("'large'" in query["sql"] for query in kit.target.queries))

    if kind == "consumer":
        worker.consumer("mails", select.everything, timeout=timeout)(handle)
    else:
        projection = kit.projection(batch=1)
        projection.on("Logged")(handle)
        worker.projection(projection, into=kit.target)
    kit.append("a", 1, 2, 3, type="Logged")
    with library("django.test").override_settings(DEBUG=True):
        worker.run_until_idle()
    assert counts == [1, 1, 1]
