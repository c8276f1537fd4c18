"""One command sets a tenant back or purges it, with its rows, while the others keep working."""

import os
import subprocess
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations import add_token
from pyesdb.projections import Projection
from pyesdb.worker.projections import lifecycles
from tests.support.cluster.serving import Cluster
from tests.support.programs import library
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.server.serve_command import COMMAND
from tests.support.versions.fixtures import LATEST, ROOT, TODAY, Sources
from tests.support.waiting import equals, until
from tests.support.worker import shops
from tests.support.worker.harness import Harness
from tests.support.worker.processes import ServerProcess, WorkerProcess, to_url, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
APPLICATION = "tests.support.worker.shops:worker"
OTHERS = "t-x", "t-y", "t-z"
STORES = "t-undone", "t-purged", *OTHERS


class ReadModel:
    def __init__(self, url: str) -> None:
        self.url = url
        self.connection = library("psycopg").connect(url, autocommit=True)
        self.connection.execute(shops.TABLES)

    def count_visits(self, store_id: str) -> dict[str, int]:
        query = "SELECT name, count FROM visits WHERE shop = %s"
        return dict(self.connection.execute(query, [store_id]))

    def find_rows(self, store_id: str) -> list[str]:
        """The rows of all tables that mention a store."""
        query = "SELECT tablename FROM pg_tables WHERE schemaname = current_schema()"
        tables = [name for (name,) in self.connection.execute(query)]
        queries = [f"SELECT CAST(t AS text) FROM {name} t" for name in tables]
        rows = self.connection.execute(" UNION ALL ".join(queries))
        return [row for (row,) in rows if store_id in row]


@pytest.fixture
def model(postgres: Server) -> Iterator[ReadModel]:  # noqa: F811
    read_model = ReadModel(postgres.url(postgres.schema()))
    yield read_model
    read_model.connection.close()


def run_command(variables: dict[str, str], *words: object) -> str:
    environment = {**os.environ, **variables, "PYTHONPATH": f"{TODAY}{os.pathsep}{ROOT}"}
    command = [*COMMAND, *map(str, words)]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


@contextmanager
def steady_requests(url: str) -> Generator[dict[str, int]]:
    """Append to the other tenants and read back, without retries. Yields their counts."""

    def send() -> None:
        with pyesdb.open(url, timeout=120) as db:
            while not is_over.wait(0.05):
                for store_id in OTHERS:
                    db.store(store_id).append("eve", NewEvent("Joined"))
                    counts[store_id] += 1
                    assert db.store(store_id).stats().events == counts[store_id]

    is_over = Event()
    counts = dict.fromkeys(OTHERS, 0)
    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            until(lambda: sender.done() or all(counts.values()))
            yield counts
        finally:
            is_over.set()
            sender.result()


def set_back_and_purge(folder: Path, url: str, model: ReadModel, releases: list[Path]) -> None:
    """Run the whole scenario beside one worker of each release."""
    variables = {"PYESDB_URL": url, "READ_MODEL": model.url}
    backup = folder / "early.backup"
    workers = [
        WorkerProcess(folder, f"worker-{number}", APPLICATION, variables, sources)
        for number, sources in enumerate(releases)
    ]

    def explain() -> str:
        return "\n".join(worker.log[-3000:] for worker in workers)

    def wait_for_visits(store_id: str, **visits: int) -> None:
        wait_for(lambda: model.count_visits(store_id) == visits, explain)

    with pyesdb.open(url, timeout=120) as db, ExitStack() as stack:
        for worker in workers:
            stack.callback(worker.kill)
            worker.begin()
        for store_id in STORES:
            db.create_store(store_id)
        db.store("t-purged").append("ada", NewEvent("Joined"))
        db.store("t-undone").append("ada", NewEvent("Joined"))
        db.backup_store("t-undone", backup)
        for name in "ada", "bob":
            db.store("t-undone").append(name, NewEvent("Joined"))
        for worker in workers:
            worker.wait_until_ready()
        wait_for_visits("t-undone", ada=2, bob=1)
        wait_for_visits("t-purged", ada=1)

        with steady_requests(url) as counts:
            run_command(variables, "store", "restore", backup, "--replace", "--yes")
            output = run_command(variables, "store", "remove", "t-purged", "--purge", "--yes")
            assert "--forget" in output
            wait_for_visits("t-undone", ada=1)
            wait_for(lambda: not model.find_rows("t-purged"), explain)
            db.store("t-undone").append("cy", NewEvent("Joined"))
            wait_for_visits("t-undone", ada=1, cy=1)

        for store_id, count in counts.items():
            wait_for_visits(store_id, eve=count)
        checker = shops.new_worker(model.url, db)
        for name in "customers", "visits":
            wait_for(lambda name=name: not checker.behind(name), explain)
            assert checker.check(name)
        assert run_command(variables, "work", APPLICATION, "--status") == (
            "all stores are up to date\n"
        )
        for worker in workers:
            worker.stop()
        assert model.find_rows("t-purged") == []


def write_keys(folder: Path) -> Path:
    """Return a settings file that gives each tenant its own key."""
    for store_id in STORES:
        (folder / f"{store_id}.key").write_text(os.urandom(32).hex())
    config = folder / "pyesdb.toml"
    config.write_text(f"[encryption]\nkey_file = '{folder}/{{store}}.key'\nrequired = false\n")
    return config


def has_encrypted_files(folder: Path) -> bool:
    """Whether the replicas of the store that was set back are encrypted. They must agree."""
    files = folder.glob("*/stores/t-undone/store.db")
    [is_plain] = {file.read_bytes().startswith(b"SQLite format") for file in files}
    return not is_plain


@contextmanager
def running_server(folder: Path) -> Generator[str]:
    with pyesdb.open(folder / "data") as db:
        token = add_token(db, "operator", stores=["t-*"], may=["manage"])
    server = ServerProcess(folder, "server")
    try:
        server.start()
        yield to_url([server.port], token)
    finally:
        server.kill()


with_keys = pytest.mark.parametrize(
    "is_encrypted", [False, pytest.param(True, marks=pytest.mark.encryption)]
)


@pytest.mark.long
@with_keys
def test_on_a_server(
    tmp_path: Path, model: ReadModel, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool
) -> None:
    if is_encrypted:
        monkeypatch.setenv("PYESDB_CONFIG", str(write_keys(tmp_path)))
    with running_server(tmp_path) as url:
        monkeypatch.delenv("PYESDB_CONFIG", raising=False)
        set_back_and_purge(tmp_path, url, model, [TODAY])
    assert has_encrypted_files(tmp_path) == is_encrypted


@pytest.mark.long
@pytest.mark.usefixtures("program")
@with_keys
def test_on_three_nodes(tmp_path: Path, model: ReadModel, is_encrypted: bool) -> None:
    options = ["--config", str(write_keys(tmp_path))] if is_encrypted else []
    cluster = Cluster(tmp_path, *options)
    try:
        cluster.start()
        with pyesdb.open(cluster.address("abc"), timeout=120) as db:
            token = add_token(db, "operator", stores=["t-*"], may=["manage"])
        url = to_url([member.port for member in cluster.members.values()], token)
        set_back_and_purge(tmp_path, url, model, [TODAY])
    finally:
        cluster.stop()
    assert has_encrypted_files(tmp_path) == is_encrypted


@pytest.mark.long
def test_beside_a_released_worker(tmp_path: Path, model: ReadModel, sources: Sources) -> None:
    with running_server(tmp_path) as url:
        set_back_and_purge(tmp_path, url, model, [sources(LATEST), TODAY])


def test_a_locked_row_delays_neither_other_deletions_nor_the_stop(
    local: Harness, model: ReadModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycles, "LOCK_WAIT_S", 0.05)
    worker = shops.new_worker(model.url, local.db)
    for store_id in "t-locked", "t-unlocked":
        local.db.create_store(store_id).append("ada", NewEvent("Joined"))
    worker.run_until_idle(timeout=100)
    for store_id in "t-locked", "t-unlocked":
        local.db.remove_store(store_id, purge=True)
    with library("psycopg").connect(model.url) as user:
        user.execute("SET idle_in_transaction_session_timeout = '60s'")
        user.execute("SELECT 1 FROM visits WHERE shop = 't-locked' FOR UPDATE")
        with local.running(worker):
            local.until(lambda: equals(model.find_rows("t-unlocked"), []))
        assert model.count_visits("t-locked") == {"ada": 1}
    worker.run_until_idle(timeout=100)
    assert model.find_rows("t-locked") == []


def test_forget_deletes_the_rows_in_postgresql(local: Harness, model: ReadModel) -> None:
    visits: Any = Projection("visits", auto_rebuild=False)
    insert = "INSERT INTO visits VALUES (%s, %s, 1)"
    visits.on("Joined")(lambda tx, event: tx.execute(insert, (event.store, event.stream)))
    visits.owns("visits", store="shop")
    worker = local.worker()
    worker.projection(visits, into=model.url)
    for store_id in "t-gone", "t-stays":
        local.db.create_store(store_id).append("ada", NewEvent("Joined"))
    worker.run_until_idle(timeout=100)
    local.db.remove_store("t-gone", purge=True)
    assert worker.forget("visits") == ["t-gone"]
    assert (model.find_rows("t-gone"), model.count_visits("t-stays")) == ([], {"ada": 1})
