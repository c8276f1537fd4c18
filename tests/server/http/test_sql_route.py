"""POST /stores/{store}/sql."""

from collections.abc import Iterator

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model import limits
from tests.support.server.http import http_client
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    """A client of the tenant `mine`. The server also has the store `other`."""
    with pyesdb.open(tmp_path_factory.mktemp("sql") / "data", durability="os") as db:
        db.create_store("mine").append("s", [NewEvent("E", {"n": 1}), NewEvent("E", b"\xff")])
        db.create_store("other").append("s", NewEvent("E", {"n": "SECRET"}))
        token = operations.add_token(db, "tenant", stores=["mine"], may=["manage"])
        with serving(db) as server, http_client(server.port, token) as found:
            yield found


def test_a_tenant_reads_its_own_store(client: httpx.Client) -> None:
    body = {"sql": "SELECT data, :a, :b FROM events", "parameters": {"a": 0.5, "b": None}}
    answer = client.post("/stores/mine/sql", json=body)
    assert answer.json() == {
        "columns": ["data", ":a", ":b"],
        "rows": [['{"n":1}', 0.5, None], [{"base64": "/w=="}, 0.5, None]],
        "truncated": False,
        "head": 2,
    }


@pytest.mark.parametrize(
    ("name", "body", "status", "code"),
    [
        ("other", {"sql": "SELECT * FROM events"}, 403, "access_denied"),
        ("mine", {"sql": "SELECT 1", "max_rows": 1001}, 403, "access_denied"),
        ("mine", {"sql": "SELECT 1", "cpu_time": 3}, 403, "access_denied"),
        ("mine", {"sql": "SELECT 1", "cpu_time": 0}, 400, "request_error"),
        ("mine", {"sql": "ATTACH '../other/store.db' AS other"}, 400, "invalid_sql"),
        ("mine", {"sql": "SELECT ?", "parameters": [2**63]}, 400, "invalid_sql"),
        ("mine", {"sql": "SELECT ?", "parameters": [[]]}, 400, "request_error"),
    ],
)
def test_bad_requests_get_their_status_and_code(
    client: httpx.Client, name: str, body: object, status: int, code: str
) -> None:
    answer = client.post(f"/stores/{name}/sql", json=body)
    assert (answer.status_code, answer.json()["code"]) == (status, code)


def test_a_tenant_may_lower_a_limit(client: httpx.Client) -> None:
    body = {"sql": "SELECT position FROM events", "max_rows": 1, "cpu_time": 2}
    answer = client.post("/stores/mine/sql", json=body).json()
    assert (answer["rows"], answer["truncated"]) == ([[1]], True)


def test_a_result_that_would_lack_rows_is_refused(client: httpx.Client) -> None:
    numbers = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r) SELECT n FROM r"
    answer = client.post("/stores/mine/sql", json={"sql": numbers, "cpu_time": 2})
    assert (answer.status_code, answer.json()["code"]) == (422, "limit_exceeded")


def test_an_endless_statement_is_not_retryable(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SQL_CPU_MAX_S", 0.05)
    endless = "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT count(*) FROM r"
    problem = client.post("/stores/mine/sql?timeout=60", json={"sql": endless}).json()
    assert (problem["status"], problem["code"]) == (422, "deadline_exceeded")
    assert not problem["retryable"]
