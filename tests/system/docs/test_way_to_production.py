"""The service of the FastAPI guide on PostgreSQL: its tests, and the commands that repair it."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

from tests.support.docs.commands import HOWTO
from tests.support.docs.examples import ROOT
from tests.support.programs import library
from tests.support.projections.fixtures import Server, postgres
from tests.support.server.fixtures import own_state
from tests.support.server.serve_command import COMMAND, served
from tests.support.waiting import equals, until

__all__ = ["own_state", "postgres"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SHOPS = ROOT / "examples" / "shops"


@pytest.fixture(autouse=True)
def in_the_example(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "fastapi", "httpx2", "alembic", "obstore":
        library(name)
    monkeypatch.chdir(SHOPS)


def run(*command: str, exit_code: int = 0) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def documented_command(page: str, option: str, store_id: str) -> list[str]:
    """Return the guide's command that has this option, for the example's worker and this store."""
    text = (HOWTO / page).read_text("utf-8")
    [line] = re.findall(rf"^(?:\$ )?pyesdb (.*{option}.*)$", text, re.MULTILINE)
    line = line.replace("shop:worker", "with_fastapi:worker").replace("tenant-acme", store_id)
    return [*COMMAND, *shlex.split(line)]


@contextmanager
def web_service() -> Iterator[httpx.Client]:
    command = [sys.executable, "-m", "uvicorn", "with_fastapi:app", "--port=0", "--no-access-log"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        try:
            line = next(line for line in process.stderr if "http://" in line)
            [address] = re.findall(r"http://\S+", line)
            with httpx.Client(base_url=address, timeout=60) as client:
                yield client
        finally:
            process.terminate()
            process.communicate()


def place_order(client: httpx.Client, shop: int, number: int, total: int) -> None:
    """Return when the read model has the order."""
    placed = client.post(f"/{shop}/orders/{number}", json={"total": total}).raise_for_status()
    query = {"position": placed.json()["position"]}
    until(lambda: equals(client.get(f"/{shop}/totals", params=query).status_code, 200))


def test_the_examples_own_tests_pass(postgres: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    url, _, _ = postgres.url("public").partition("&options=")
    monkeypatch.setenv("TEST_POSTGRES_URL", url)
    monkeypatch.setenv("READ_MODEL_URL", url.replace("postgresql:", "postgresql+psycopg:"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # other plugins take seconds
    assert "\n2 passed" in run(sys.executable, "-m", "pytest", "-q", "-pno:cacheprovider")


def test_one_command_each_finds_an_edited_row_sets_a_tenant_back_and_purges_another(
    postgres: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = postgres.url(postgres.schema())
    monkeypatch.setenv("READ_MODEL_URL", url.replace("postgresql:", "postgresql+psycopg:"))
    run(sys.executable, "-m", "alembic", "upgrade", "head")
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with (
        served(tmp_path / "data", "--backup-to", bucket.as_uri()) as (address, _),
        library("psycopg").connect(url, autocommit=True) as connection,
    ):

        def amounts() -> dict[str, int]:
            return dict(connection.execute("SELECT tenant, amount FROM totals").fetchall())

        monkeypatch.setenv("PYESDB_URL", address)
        with web_service() as client:
            for shop in 7, 8:
                client.post(f"/{shop}").raise_for_status()
                place_order(client, shop, 1, total=30)

            connection.execute("UPDATE totals SET amount = 130 WHERE tenant = 'shop-7'")
            report = run(*documented_command("projections.md", "--check", "shop-7"), exit_code=1)
            assert "amount: has 130, should have 30" in report

            until(lambda: "shop-7" in run(*COMMAND, "backup", "list"))
            before_the_mistake = datetime.now(UTC).isoformat()
            place_order(client, 7, 2, total=5)
            set_back = documented_command("backup.md", "--replace", "shop-7")
            set_back[set_back.index("--at") + 1] = before_the_mistake
            run(*set_back, "--yes")
            until(lambda: equals(amounts(), {"shop-7": 30, "shop-8": 30}))
            place_order(client, 7, 2, total=1)

            run(*documented_command("erasure.md", "--purge", "shop-8"), "--yes")
            until(lambda: equals(amounts(), {"shop-7": 31}))
            assert client.get("/8/totals").status_code == 404
