"""Pages of other sites cannot use a server through a browser, and secrets are shown nowhere."""

import io
import logging
import socket
import traceback
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

import pyesdb
from pyesdb import operations
from pyesdb.client.address import parse
from pyesdb.model.errors import AccessDenied
from pyesdb.server.access.audit import RefusalRecorder
from pyesdb.server.access.tokens import check_browser
from tests.support.server.tools import events, serving

HERE = "127.0.0.1:2115"


def headers(host: str, origin: str | None = None) -> dict[bytes, bytes]:
    found = {b"host": host.encode()}
    return found if origin is None else found | {b"origin": origin.encode()}


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        (HERE, None),
        (HERE, f"http://{HERE}"),
        ("localhost:2115", "http://localhost:2115"),
        ("[::1]:2115", None),
        ("192.0.2.7", None),
        ("Events.example.com", "https://events.example.com"),
    ],
)
def test_clients_and_pages_of_the_same_origin_are_accepted(host: str, origin: str | None) -> None:
    check_browser(headers(host, origin), {"events.example.com"}, "http")


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        (HERE, "http://evil.example"),
        (HERE, "null"),
        (HERE, ""),
        (HERE, "http://127.0.0.1:8000"),
        (HERE, "http://[bad"),
        ("evil.example:2115", "http://evil.example:2115"),
        ("evil.example:2115", None),
        ("127.0.0.1.evil.example", None),
        ("[bad", None),
        ("", None),
    ],
)
def test_pages_of_other_sites_are_refused(host: str, origin: str | None) -> None:
    with pytest.raises(AccessDenied):
        check_browser(headers(host, origin), {"events.example.com"}, "http")


@pytest.mark.parametrize(
    ("scheme", "forwarded"),
    [("https", b""), ("wss", b""), ("http", b"https"), ("ws", b"wss"), ("http", b"HTTPS, http")],
)
def test_a_page_without_tls_is_another_origin(scheme: str, forwarded: bytes) -> None:
    proxy = {b"x-forwarded-proto": forwarded}
    check_browser(headers(HERE) | proxy, None, scheme)
    check_browser(headers(HERE, f"https://{HERE}") | proxy, None, scheme)
    with pytest.raises(AccessDenied, match="without TLS"):
        check_browser(headers(HERE, f"http://{HERE}") | proxy, None, scheme)


def test_every_endpoint_checks_origin_and_host(database: Any) -> None:
    with serving(database, open_to_all=True, names=()) as server:
        url = f"ws://127.0.0.1:{server.port}/connect"
        with pytest.raises(InvalidStatus, match="403"):
            connect(url, origin="http://evil.example")  # type: ignore[arg-type]
        request = HTTPConnection("127.0.0.1", server.port)
        request.request("GET", "/metrics", headers={"Host": "evil.example"})
        assert request.getresponse().status == 403
        request.close()
        with pyesdb.open(server.url()) as db:
            assert db.list_stores()


def test_many_refusals_are_merged_into_few_audit_events(database: Any) -> None:
    import asyncio

    async def strangers() -> None:
        loop = asyncio.get_running_loop()
        for n in range(10_000):
            refusals.add(loop, "unknown", f"192.0.2.{n % 200}", "a token is needed")
            if n % 100 == 0:
                await asyncio.sleep(0.001)  # it may write an event

    refusals = RefusalRecorder(database._backend.node)
    asyncio.run(strangers())
    refusals.close()
    found = events(database, "AccessRefused")
    assert len(found) < 10  # the pauses between so many are minutes
    assert sum(event.json()["count"] for event in found) == 10_000
    assert all(len(event.data) < 2000 for event in found)


def test_a_token_is_shown_nowhere(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not in a repr, a log, an error, or a traceback that shows local variables of the package."""
    log = io.StringIO()
    handler = logging.StreamHandler(log)
    logging.getLogger().addHandler(handler)
    monkeypatch.setattr(logging.getLogger(), "level", logging.DEBUG)
    monkeypatch.setattr("pyesdb.client.blocking.OPEN_AFTER", 0)
    token = operations.add_token(database, "billing", stores=["*"], may=["read"])
    shown: list[str] = [repr(parse(f"pyesdb://{token}@127.0.0.1"))]
    with serving(database) as server:
        with pyesdb.open(server.url(token)) as db:
            shown += [repr(db), str(db), repr(db.store())]
            db.store().version("s")  # opens the blocking connection
            with pytest.raises(pyesdb.AccessDenied) as denied:
                db.create_store("a")
            shown.append(str(denied.value))
        operations.remove_token(database, "billing")
        monkeypatch.setenv("PYESDB_TOKEN", token)
        with pytest.raises(pyesdb.Unauthenticated) as refused:
            pyesdb.open(server.url())
    wrong = (f"{token}@", f"{token}@host:port", f"{token}@[::1", f"{token}@host?tls=maybe")
    errors: list[BaseException] = [refused.value]
    for rest in wrong:
        with pytest.raises(pyesdb.InvalidTarget) as invalid:
            pyesdb.open(f"pyesdb://{rest}")
        shown.append(str(invalid.value))
    for error in errors:
        found = traceback.TracebackException.from_exception(error, capture_locals=True)
        found.stack = traceback.StackSummary.from_list(
            [frame for frame in found.stack if "src/pyesdb" in frame.filename]
        )
        shown += found.format()
    logging.getLogger().removeHandler(handler)
    assert any("refused the connection" in text for text in shown)
    assert token not in "\n".join([*shown, log.getvalue()])


def test_accepted_connections_use_tcp_nodelay(database: Any) -> None:
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()):
        (connection,) = server._server.server_state.connections
        accepted = connection.transport.get_extra_info("socket")
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
