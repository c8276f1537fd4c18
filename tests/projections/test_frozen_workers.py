"""PostgreSQL ends the transaction of a frozen worker, and leaves the application's alone."""

from typing import Any

import pytest

from pyesdb.projections.read_models import sessions, timeouts
from tests.support.projections.kits import Kit
from tests.support.projections.turns import POSTGRES, Workers, on
from tests.support.waiting import equals, until

IDLE = "SELECT current_setting('idle_in_transaction_session_timeout')"


def record_limits(workers: Workers, limits: list[str]) -> Any:
    return workers.calling(lambda tx, _: limits.append(workers.kit.run_sql(tx, IDLE).fetchone()[0]))


def wait_until_ended(kit: Kit) -> None:
    """Freeze until PostgreSQL has ended this kit's open transaction."""
    held = "SELECT 1 FROM pg_locks WHERE relation = 'pyesdb_checkpoint'::regclass"
    until(lambda: not kit.rows(held))


@on(*POSTGRES)
def test_another_worker_takes_over_from_a_frozen_one(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, calls = workers.kit, list[int]()

    def freeze_once(_tx: Any, _event: Any) -> None:
        calls.append(1)
        if len(calls) == 1:
            wait_until_ended(kit)

    frozen = workers.new(workers.calling(freeze_once))
    frozen.start("a")
    monkeypatch.setattr(timeouts, "IDLE_S", 0.05)
    frozen.finish(frozen.append("a", 1))
    assert (kit.totals(), len(calls) > 1) == ({"a": (1, 1)}, True)


@on("psycopg-pool")
def test_a_slow_handler_gets_twice_the_time_until_it_is_quick_again(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, limits = workers.kit, list[str]()

    def slow(tx: Any, _event: Any) -> None:
        limits.append(tx.execute(IDLE).fetchone()[0])
        if limits[-1] in ("100ms", "200ms"):
            wait_until_ended(kit)

    worker = workers.new(workers.calling(slow))
    worker.start("a")
    monkeypatch.setattr(timeouts, "IDLE_S", 0.1)
    worker.finish(worker.append("a", 1))
    assert limits[-1] not in ("100ms", "200ms")
    monkeypatch.setattr(timeouts, "IDLE_S", 600.0)
    worker.finish(worker.append("a", 1))
    worker.finish(worker.append("a", 1))
    assert (limits[-1], kit.totals()) == ("10min", {"a": (3, 3)})


@on("psycopg-pool")
@pytest.mark.parametrize(("own", "expected"), [("0", "30s"), ("20s", "20s"), ("1h", "30s")])
def test_the_limit_ends_with_the_batch_and_keeps_a_lower_one(
    workers: Workers, own: str, expected: str
) -> None:
    from psycopg_pool import ConnectionPool

    limits = list[str]()
    url = f"{workers.kit.url}%20-cidle_in_transaction_session_timeout%3D{own}"
    with ConnectionPool(url, min_size=1, max_size=1, open=True) as pool:
        worker = workers.new(record_limits(workers, limits), lambda _: pool)
        worker.start("a")
        worker.finish(worker.append("a", 1))
        with pool.connection() as connection:
            assert (limits, connection.execute(IDLE).fetchone()) == ([expected], (own,))


@on("psycopg-connection", "alchemy-postgres")
def test_rebuilds_projectors_and_own_connections_have_no_idle_limit(workers: Workers) -> None:
    kit, limits = workers.kit, list[str]()
    projection = record_limits(workers, limits)
    kit.append("s", 1)
    kit.catch_up(projection)
    kit.rebuild(projection)
    if kit.kind.endswith("connection"):
        worker = workers.new(projection)
        worker.finish(worker.append("s", 1))
    assert set(limits) == {"0"}


@on("psycopg", "psycopg-connection", "alchemy-postgres")
def test_each_transaction_and_lock_of_a_projector_has_keepalives(workers: Workers) -> None:
    """A Unix socket shows no values, but the source of the setting."""
    kit, sources = workers.kit, list[str]()

    def record(tx: Any, _event: Any = None) -> None:
        query = "SELECT source FROM pg_settings WHERE name = 'tcp_keepalives_idle'"
        sources.append(kit.run_sql(tx, query).fetchone()[0])

    kit.catch_up(kit.projection())
    projection = workers.calling(record)
    projection.setup(record)
    kit.append("s", 1)
    kit.catch_up(projection)
    kit.rebuild(projection)
    assert sources == ["session"] * 4
    with kit.running(projection.projector(kit.store, kit.target)) as run:
        kit.until(lambda: equals(len(sources), 5), run)
        for session in list(sessions._sessions.values()):
            record(session._connection)
    assert set(sources) == {"session"}
