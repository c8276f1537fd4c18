"""Unusual URLs and responses of a webhook's endpoint."""

from contextlib import closing
from unittest.mock import patch

import pytest

import pyesdb
from pyesdb.operations import webhook_connection
from pyesdb.operations.webhooks import Endpoint, EventRefused
from tests.support.server.webhooks import answering

NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"


def post(store: pyesdb.Store, port: int, path: str = "") -> None:
    store.append("s", pyesdb.NewEvent("E"))
    with closing(Endpoint(f"http://127.0.0.1:{port}{path}", [bytes(24)], 30)) as endpoint:
        endpoint.post(store.read("s").to_list()[0], "id")


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.0 200 OK\n\nThe body ends with the connection.",
        b"HTTP/1.1 103 Early Hints\r\n\r\n" + NO_CONTENT,
        b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\ncut off",
        b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\nnot compressed",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\nPowered By: me\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n",
    ],
)
def test_only_the_final_status_matters(store: pyesdb.Store, response: bytes) -> None:
    with answering(response) as (port, paths):
        post(store, port)
    assert paths == ["/"]


def test_a_refusal_with_malformed_headers_is_a_refusal(store: pyesdb.Store) -> None:
    response = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 500 Error\r\n?\r\n\r\n" + NO_CONTENT
    with answering(response) as (port, _), pytest.raises(EventRefused, match="answered 500"):
        post(store, port)


def test_the_path_is_sent_unchanged_without_a_proxy_and_is_not_logged(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = "/a/../{PRIVATE}?b=%2f|<c>"
    caplog.set_level("DEBUG")
    with answering(NO_CONTENT) as (port, paths), answering(NO_CONTENT) as (proxy_port, proxied):
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy_port}")
        monkeypatch.setenv("no_proxy", "")
        post(store, port, path)
    assert (paths, proxied) == ([path], [])
    assert "PRIVATE" not in caplog.text


@pytest.mark.parametrize(("idle_max_s", "requests"), [(3600, 3), (-1, 2)])
def test_only_a_recently_used_connection_is_tried_again(
    monkeypatch: pytest.MonkeyPatch, idle_max_s: float, requests: int
) -> None:
    monkeypatch.setattr(webhook_connection, "IDLE_MAX_S", idle_max_s)
    cls = webhook_connection.httpcore2.HTTP11Connection
    with (
        patch.object(cls, "handle_request", autospec=True, side_effect=cls.handle_request) as send,
        answering(NO_CONTENT) as (port, paths),
        closing(webhook_connection.Connections("http", "127.0.0.1", port)) as connections,
    ):
        for _ in range(2):
            assert connections.post("/", {"host": "localhost"}, b"{}", 30).status == 204
    assert (send.call_count, len(paths)) == (requests, 2)
