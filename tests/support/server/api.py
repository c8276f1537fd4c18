"""Fixtures for the HTTP API: one server in this process for a module, and a store for each test."""

import itertools
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

import httpx
import pytest

import pyesdb
from pyesdb import operations
from tests.support.server.http import http_client
from tests.support.server.tools import serving

JSON = {"content-type": "application/json"}
_numbers = itertools.count()


class Api(NamedTuple):
    """A server, its database, and a client with the token of an administrator."""

    db: Any
    port: int
    token: str
    client: httpx.Client


class Shop:
    """A store, through the API (paths are relative to the store) and through the library."""

    def __init__(self, client: httpx.Client, store_id: str, store: Any = None) -> None:
        self.client, self.id, self.store = client, store_id, store
        self.path = f"/stores/{store_id}"

    def send(
        self, method: str, path: str, body: Any = None, headers: Any = None, /, **query: Any
    ) -> httpx.Response:
        """`body` is sent as it is if it is bytes or a str, and as JSON otherwise."""
        content = body if body is None or isinstance(body, bytes | str) else json.dumps(body)
        headers = {**(JSON if body is not None else {}), **(headers or {})}
        url = self.path + path
        return self.client.request(
            method, url, content=content, headers=headers, params=query or None
        )

    def get(self, path: str, /, **query: Any) -> Any:
        return ok(self.send("GET", path, **query))

    def append(
        self, stream: str, *types: str, headers: Any = None, **fields: Any
    ) -> httpx.Response:
        body = {"events": [{"type": name} for name in types], **fields}
        return self.send("POST", "/stream/events", body, headers, stream=stream)

    def pages(self, path: str, /, **query: Any) -> list[Any]:
        found = [self.get(path, **query)]
        while found[-1]["next"] is not None:
            found.append(self.get(path, **query, page=found[-1]["next"]))
        return found

    def follow(self, headers: Any = None, **query: Any) -> Any:
        """A context manager for the response; see `messages`."""
        return self.client.stream("GET", f"{self.path}/follow", params=query, headers=headers)


def ok(response: httpx.Response) -> Any:
    assert response.is_success, response.text
    return response.json()


def problem(response: httpx.Response, status: int, code: str = "request_error") -> Any:
    """Check that a response is this problem, and return its document."""
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    assert response.headers["cache-control"] == "no-store"
    found = response.json()
    assert (found["status"], found["code"]) == (status, code), found
    return found


def positions(*pages: Any) -> list[int]:
    return [event["position"] for page in pages for event in page["events"]]


def messages(response: httpx.Response) -> Iterator[dict[str, Any]]:
    """The server-sent events of a response, with `data` decoded."""
    assert response.status_code == 200, response.read()
    assert response.headers["content-type"].startswith("text/event-stream")
    rest = b""
    for part in response.iter_bytes():
        *whole, rest = (rest + part).split(b"\n\n")
        for text in whole:
            fields = dict(line.decode().split(": ", 1) for line in text.splitlines())
            yield {"event": "message", **fields, "data": json.loads(fields["data"])}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with pyesdb.open(tmp_path_factory.mktemp("api") / "data", durability="os") as db:
        token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        with serving(db) as server, http_client(server.port, token) as client:
            yield Api(db, server.port, token, client)


@pytest.fixture
def shop(api: Api) -> Shop:
    store_id = f"shop-{next(_numbers)}"
    return Shop(api.client, store_id, api.db.create_store(store_id))
