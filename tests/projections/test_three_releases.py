"""Three releases of a service are deployed under traffic, and one of them is rolled back."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

import pyesdb
from pyesdb.operations import add_token
from tests.support.programs import library
from tests.support.projections.fixtures import Server
from tests.support.waiting import equals
from tests.support.worker.bank.deployment import STORES, WORKER, Deployment, Traffic, edit
from tests.support.worker.processes import ServerProcess, to_url, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

OUR_OBJECTS = """def upgrade() -> None:
    from pyesdb.projections import migration_sql
    for statement in migration_sql(role="{}"):
        op.execute(statement)
"""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def create_roles(postgres: Server, schema: str) -> tuple[str, str]:
    """Return the addresses of the schema's owner, and of a role that may not create tables."""
    owner, role, url = f"{schema}_owner", schema, postgres.url(schema)
    with psycopg.connect(url) as connection:
        for name in owner, role:
            connection.execute(f"CREATE ROLE {name} LOGIN")
            connection.execute(f"ALTER ROLE {name} SET search_path = {schema}")
        connection.execute(
            f"ALTER SCHEMA {schema} OWNER TO {owner}; GRANT USAGE ON SCHEMA {schema} TO {role}; "
            f"ALTER DEFAULT PRIVILEGES FOR ROLE {owner} GRANT ALL ON TABLES TO {role}"
        )
    url = url.partition("&options")[0].replace("://postgres", "+asyncpg://{}")
    return url.format(owner), url.format(role)


def list_operations(migration: Path) -> list[str]:
    upgrade = migration.read_text("utf-8").partition("def downgrade")[0]
    return re.findall(r"^    op\.(\w+)", upgrade, re.MULTILINE)


def check_results(traffic: Traffic, url: str, stores: list[pyesdb.Store], receipts: Path) -> None:
    with psycopg.connect(url) as connection:
        rows = connection.execute("SELECT store, stream, cents, bookings FROM accounts").fetchall()
    assert sorted(rows) == sorted(
        (*key, cents, traffic.bookings[key]) for key, cents in traffic.cents.items()
    )

    def read_receipts() -> set[str]:
        return set(receipts.read_text("utf-8").splitlines())

    wait_for(
        lambda: equals(read_receipts(), traffic.receipts),
        lambda: str(read_receipts() ^ traffic.receipts),
    )
    for store in stores:
        assert [(info.name, info.parked) for info in store.subscriptions()] == [("receipts-2", 0)]
    events = [event for store in stores for event in store.read_all()]
    written = {(event.type, event.metadata.get("schema_version", 1)) for event in events}
    assert written == {("Deposited", 1), ("Deposited", 2), ("Withdrawn", 1)}


def test_no_request_fails_no_event_is_parked_and_the_rows_are_exact(
    postgres: Server, tmp_path: Path, stack: ExitStack
) -> None:
    library("alembic")
    library("fastapi")
    server, schema = ServerProcess(tmp_path, "server"), postgres.schema()
    with pyesdb.open(tmp_path / "data") as db:
        token = add_token(db, "bank", stores=["bank-*"], may=["manage"])
    stack.callback(server.kill)
    server.begin()
    owner_url, role_url = create_roles(postgres, schema)
    variables = {"PYESDB_URL": to_url([server.port], token), "BANK_READ_MODEL": role_url}
    bank, traffic = Deployment(tmp_path, variables, stack), Traffic()

    bank.set_up_alembic(owner_url)
    edit(bank.autogenerate(1), "def upgrade() -> None:\n", OUR_OBJECTS.format(schema))
    bank.run(1, "alembic", "upgrade", "head")
    server.wait_until_ready()
    db = stack.enter_context(pyesdb.open(variables["PYESDB_URL"]))
    stores = [db.create_store(store_id) for store_id in STORES]
    running = [bank.start(1)]
    traffic.webs.append(running[0][0])
    run = stack.enter_context(ThreadPoolExecutor(1)).submit(traffic.run)
    stack.callback(traffic.stopped.set)
    traffic.wait_until_each_has_served(run, 15)

    def start(release: int) -> None:
        bank.check_types(release)
        running.append(bank.start(release))
        with traffic.mutex:
            traffic.webs.append(running[-1][0])
        traffic.wait_until_each_has_served(run)

    def stop_previous() -> None:
        web, worker = running.pop(0)
        with traffic.mutex:
            traffic.webs.remove(web)
        web.kill()
        worker.stop()
        traffic.wait_until_each_has_served(run)

    assert list_operations(bank.autogenerate(2)) == ["add_column"]
    bank.run(2, "alembic", "upgrade", "head")
    start(2)
    bank.run(2, "pyesdb.cli", "work", WORKER, "--rebuild", "accounts", "--outdated")
    stop_previous()

    start(3)
    stop_previous()

    bank.check_types(1, exit_code=1)  # only one step can be rolled back
    start(2)
    stop_previous()

    traffic.stopped.set()
    run.result()
    check_results(traffic, postgres.url(schema), stores, tmp_path / "receipts")
    bank.run(2, "pyesdb.cli", "work", WORKER, "--status")
