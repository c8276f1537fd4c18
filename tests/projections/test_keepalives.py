"""The keepalives of a PostgreSQL session. Only a connection over TCP shows their values."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pyesdb.projections.drivers import postgres
from tests.support.cluster.ports import free_ports
from tests.support.projections.fixtures import Server, started_postgres
from tests.support.projections.kits import Kit

NAMES = "tcp_keepalives_idle", "tcp_keepalives_interval", "tcp_keepalives_count"
READ = "SELECT " + ", ".join(f"current_setting('{name}')" for name in NAMES)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with started_postgres(*free_ports(1)) as started:
        yield started


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["psycopg-connection", "alchemy-postgres-connection"])
@pytest.mark.parametrize(
    ("own", "lowered"),
    [(("600", "70", "8"), ("30", "10", "3")), (("20", "70", "2"), ("20", "10", "2"))],
)
def test_a_lock_lowers_the_keepalives_and_restores_them(
    server: Server,
    kind: str,
    own: tuple[str, ...],
    lowered: tuple[str, ...],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_keepalives, seen = postgres.set_keepalives, dict[str, tuple[str, ...]]()

    async def record_lock(fetch: Any) -> dict[str, object]:
        previous = await set_keepalives(fetch)
        seen["lock"] = tuple(await fetch(READ))
        return previous

    monkeypatch.setattr(postgres, "set_keepalives", record_lock)
    with closing(Kit(kind, tmp_path, None, server)) as kit:
        for name, value in zip(NAMES, own, strict=True):
            kit.run_sql(kit.target, f"SET {name} = {value}")
        kit.target.commit()
        projection = kit.projection()

        @projection.on("Other")
        def record_transaction(tx: Any, _event: Any) -> None:
            seen["transaction"] = tuple(kit.run_sql(tx, READ).fetchone())

        kit.append("s", 1, type="Other")
        kit.catch_up(projection)
        kit.target.rollback()  # the restored values must not depend on an open transaction
        seen["afterwards"] = tuple(kit.run_sql(kit.target, READ).fetchone())
    assert seen == {"lock": lowered, "transaction": lowered, "afterwards": own}
