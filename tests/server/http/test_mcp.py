"""`pyesdb mcp`, through the client of the MCP SDK."""

import asyncio
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock
from tests.support.programs import library
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow

Call = Callable[..., Any]
EXACT = '{"price":1.10,"big":12345678901234567890123}'


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("mcp") / "data"
    with pyesdb.open(folder, durability="os") as db:
        store = db.store()
        store.append("order-1", NewEvent("Paid", EXACT.encode(), content_type="application/json"))
        store.append('["a"]', NewEvent("Scanned", b"\xff", tags=["t"]))
        store.append("gone", [NewEvent("Paid", {"a": "DELETED"}), NewEvent("Gone")])
        store.delete_stream("gone")
        store.save_subscription("billing", pyesdb.select.event_type("Scanned"))
        with store.consume("billing") as consumer:
            consumer.nack(next(consumer), "park", reason="unreadable")
        large = db.create_store("large")
        large.append("s", [NewEvent("E", {"text": '"é' * 10_000}) for _ in range(9)])
    return folder


def caller(db: pyesdb.Database) -> Call:
    """Calls a tool of a server in this process. Returns its answer, or the text of its error."""
    mcp = library("mcp")
    from pyesdb.cli.mcp_server import mcp_server

    async def call(tool: str, arguments: dict[str, Any]) -> Any:
        async with mcp.Client(mcp_server(db)) as client:
            result = await client.call_tool(tool, arguments)
        (content,) = result.content
        assert len(content.text.encode()) <= 64 << 10
        return content.text if result.is_error else json.loads(content.text)

    return lambda tool, **arguments: asyncio.run(call(tool, arguments))


@pytest.fixture(scope="module")
def call(data: Path) -> Iterator[Call]:
    with pyesdb.open(data, read_only=True) as db:
        yield caller(db)


def test_the_command_serves_read_only_tools_on_stdio(data: Path) -> None:
    mcp = library("mcp")
    words = ["-m", "pyesdb.cli", "mcp", "--data", str(data)]

    async def session() -> Any:
        command = mcp.StdioServerParameters(command=sys.executable, args=words)
        async with mcp.Client(mcp.stdio_client(command, errlog=sys.__stderr__)) as client:
            rows = await client.call_tool("run_sql", {"sql": "SELECT count(*) FROM events"})
            read = await client.call_tool("read_events", {"stream": "order-1"})
            return (await client.list_tools()).tools, rows.content[0].text, read.content[0].text

    tools, rows, read = asyncio.run(session())
    assert [tool.annotations.read_only_hint for tool in tools] == [True] * 6
    assert json.loads(rows)["rows"] == [[2]]
    assert f'"data":{EXACT}' in read


def test_the_list_tools_return_stores_types_and_subscriptions(call: Call) -> None:
    assert [row["store"] for row in call("list_stores", after="default")["stores"]] == ["large"]
    assert "no wildcards" in call("list_stores", prefix="l*")["warnings"][0]
    assert [row["stream"] for row in call("list_streams")["streams"]] == ['["a"]', "order-1"]
    types = call("list_event_types")["types"]
    assert [(row["type"], row["example"]["position"]) for row in types] == [
        ("Paid", 1),
        ("Scanned", 2),
    ]
    (billing,) = call("list_subscriptions")["subscriptions"]
    assert [(row["reason"], row["count"]) for row in billing["parked_reasons"]] == [
        ("unreadable", 1)
    ]


def test_read_events_applies_its_filters(call: Call) -> None:
    assert call("read_events", stream="order-1", types=["Scanned"])["events"] == []
    for wanted in ({"stream": '["a"]'}, {"prefix": "["}, {"types": ["Scanned"]}, {"tags": ["t"]}):
        assert [event["data_base64"] for event in call("read_events", **wanted)["events"]] == [
            "/w=="
        ]


@pytest.mark.parametrize("backwards", [False, True])
def test_answers_are_truncated_and_continue_without_a_gap(call: Call, backwards: bool) -> None:
    arguments = {"store": "large", "backwards": backwards, "data_bytes": 10_000}
    pages = [call("read_events", **arguments)]
    while pages[-1]["next"] is not None:
        pages.append(call("read_events", **arguments, after=pages[-1]["next"]))
    events = [event for page in pages for event in page["events"]]
    assert [event["position"] for event in events] == sorted(range(1, 10), reverse=backwards)
    assert (len(pages) > 1, events[0]["data_size"] > 10_000) == (True, True)


def test_large_rows_are_truncated(call: Call) -> None:
    some = call("run_sql", store="large", sql="SELECT data FROM events")
    one = call(
        "run_sql", store="large", sql="SELECT data, data FROM events LIMIT ?", parameters=[1]
    )
    assert (len(some["rows"]), some["truncated"]) == (1, True)
    assert (list(one["rows"][0]), one["truncated"]) == (["cut_item"], True)


def test_errors_explain_the_problem(call: Call) -> None:
    assert "store_not_found" in call("list_streams", store="nope")
    assert "stream_deleted" in call("read_events", stream="gone")
    assert "invalid_sql" in call("run_sql", sql="DELETE FROM events")
    assert "limit" in call("read_events", limit=-1)
    assert "must not be empty or contain *" in call("read_events", prefix="a*")
    assert "after" in call("read_events", after=2**70)


def test_a_token_limits_the_stores_that_the_assistant_reads(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("mine").append("s", NewEvent("E"))
        token = operations.add_token(db, "assistant", stores=["mine"], may=["read"])
        with serving(db) as server, pyesdb.open(server.url(token), read_only=True) as remote:
            call = caller(remote)
            assert [row["store"] for row in call("list_stores")["stores"]] == ["mine"]
            assert len(call("read_events", store="mine")["events"]) == 1
            assert "access_denied" in call("read_events", store="default")
            assert "access_denied" in call("run_sql", store="mine", sql="SELECT 1")


def test_the_assistant_learns_that_its_token_has_expired(clock: Clock, tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        token = operations.add_token(db, "assistant", stores=["*"], may=["read"], expires=60)
        with serving(db) as server, pyesdb.open(server.url(token), read_only=True) as remote:
            call = caller(remote)
            assert call("read_events", store="default")["events"] == []
            clock.move(seconds=60)
            assert "'assistant' expired at" in call("read_events", store="default")
            assert "unauthenticated" in call("list_stores")


def test_without_the_sdk_the_command_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "mcp", None)
    answer = run_here("mcp")
    assert (answer.code, "pyesdb[mcp]" in answer.err) == (2, True)
