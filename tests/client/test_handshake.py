"""How a client enters a server: proxies, refusals, path prefixes, TLS, and files that change."""

import asyncio
import os
import shutil
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client import blocking
from pyesdb.client.address import parse
from pyesdb.client.handshake import Dialer, uses_proxy
from pyesdb.server.calls.service import Service
from tests.support.server.serve_command import make_certificate
from tests.support.server.tools import serving
from tests.support.waiting import until

SECRET = "hunter2"
FAR = "events.test"
"""A name that only the proxy of these tests can resolve."""


@pytest.fixture(autouse=True)
def own_names_and_no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    resolve = socket.getaddrinfo

    def resolved(host: str, *arguments: Any, **options: Any) -> Any:
        if host not in ("127.0.0.1", "this-machine"):
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return resolve("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolved)


@contextmanager
def answering(answer: bytes = b"", tunnel_to: int = 0) -> Iterator[tuple[int, list[bytes]]]:
    """A port that sends one answer, or is a proxy for another port. Also yields its requests."""
    requests: list[bytes] = []

    def copy(source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            pass

    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            requests.append(self.request.recv(65536))
            if not (tunnel_to and requests[-1].startswith(b"CONNECT")):
                self.request.sendall(answer)
                return
            with socket.create_connection(("127.0.0.1", tunnel_to)) as server:
                self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                back = threading.Thread(target=copy, args=(server, self.request))
                back.start()
                copy(self.request, server)
                back.join()

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        try:
            yield listener.server_address[1], requests
        finally:
            listener.shutdown()


def response(status: int, body: str, more: str = "") -> bytes:
    head = f"Content-Type: text/plain; charset=utf-8\r\nContent-Length: {len(body)}\r\n{more}"
    return f"HTTP/1.1 {status} No\r\n{head}\r\n{body}".encode()


def failure(address: str) -> pyesdb.PyesdbError:
    """The error of `open`. Checks that no error in its chain has the secret."""
    with pytest.raises(pyesdb.PyesdbError) as caught:
        pyesdb.open(address)
    error: BaseException | None = caught.value
    while error is not None:
        assert SECRET not in f"{error} {error!r}"
        error = error.__cause__ or error.__context__
    return caught.value


def add_token(database: Any, name: str) -> str:
    return operations.add_token(database, name, stores=["*"], may=["read", "write"])


# -- proxies of the environment


@pytest.mark.parametrize(
    "host",
    ["127.0.0.9", "localhost", "a.localhost.", "::1", "::ffff:127.0.0.1", "::", "this-machine"],
)
def test_local_addresses_are_reached_without_a_proxy(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.client.handshake._LOOKUP_S", 60.0)
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy.test")
    assert not asyncio.run(uses_proxy(host, 2115, tls=True))
    assert asyncio.run(uses_proxy(FAR, 2115, tls=True))
    monkeypatch.setenv("no_proxy", FAR)
    assert not asyncio.run(uses_proxy(FAR, 2115, tls=True))


def test_a_proxy_is_used_only_to_tunnel_to_remote_hosts(
    database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", 0)
    token = add_token(database, "app")
    with serving(database) as server, answering(tunnel_to=server.port) as (port, requests):
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port}")
        for address, tunnels in ((server.url(token), 0), (f"pyesdb://{token}@{FAR}?tls=off", 1)):
            with pyesdb.open(address) as db:
                for _ in range(3):  # a second connection is due
                    db.store().append("s", NewEvent("E"))
            assert [request.split()[0] for request in requests] == [b"CONNECT"] * tunnels


def test_nodes_reach_each_other_without_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    with answering() as (port, requests):
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port}")
        dialer = Dialer(parse(f"pyesdb://{FAR}?tls=off")._replace(between_nodes=True))
        with pytest.raises(socket.gaierror):
            asyncio.run(dialer.connect(FAR, 2115, 60))
    assert requests == []


@pytest.mark.parametrize(
    "proxy",
    [
        f"ann:{SECRET}@proxy.test:3128",
        f"http://ann:{SECRET}@proxy.test/path",
        f"http://ann:{SECRET}#x@proxy.test",
        f"http://{SECRET}@proxy.test",
        f"http://ann:[{SECRET}]@proxy.test",
    ],
)
def test_the_password_of_a_malformed_proxy_is_not_shown(
    proxy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", proxy)
    assert "No connection" in str(failure(f"pyesdb://{FAR}"))


# -- refusals


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (response(403, "Maintenance"), pyesdb.ConnectionLost),
        (response(403, ""), pyesdb.ConnectionLost),
        (response(401, f"Unknown: Bearer {SECRET}"), pyesdb.ConnectionLost),
        (response(403, "for any reason", "PyESDB-Refusal: 1\r\n"), pyesdb.AccessDenied),
        (response(401, "a token is needed"), pyesdb.ConnectionLost),
        (response(401, "a token is needed", "PyESDB-Refusal: 1\r\n"), pyesdb.Unauthenticated),
    ],
)
def test_a_handshake_is_retried_unless_pyesdb_itself_refused_it(answer: bytes, kind: type) -> None:
    with answering(answer) as (port, _):
        address = f"pyesdb://{SECRET}@127.0.0.1:{port}"
        error = failure(address)
    assert type(error) is kind
    assert Dialer(parse(address)).is_final(error) == (kind is not pyesdb.ConnectionLost)


@pytest.mark.parametrize("has_responses", [True, False])
def test_any_refusal_of_the_server_is_recognized(
    database: Any, monkeypatch: pytest.MonkeyPatch, has_responses: bool
) -> None:
    """Also below an ASGI server that cannot answer a handshake with a response of its own."""

    async def identify(_: Service, scope: Any) -> None:
        if not has_responses:
            scope["extensions"] = {}
        raise pyesdb.AccessDenied("not today")

    monkeypatch.setattr(Service, "identify", identify)
    with serving(database) as server, pytest.raises(pyesdb.AccessDenied, match="not today"):
        pyesdb.open(server.url())


def test_the_error_for_a_request_without_upgrade_explains_the_proxy_setting(database: Any) -> None:
    with serving(database) as server:
        request = HTTPConnection("127.0.0.1", server.port)
        request.request("GET", "/events/connect", headers={"Sec-WebSocket-Key": "a2V5"})
        body = request.getresponse().read().decode()
        request.close()
    with answering(response(400, body)) as (port, _):
        assert "headers Upgrade and Connection" in str(failure(f"pyesdb://127.0.0.1:{port}"))


@pytest.mark.parametrize(
    ("given", "path"), [("/events", "/events"), ("a/b/", "/a/b"), ("/a%20b", "/a%20b"), ("/", "")]
)
def test_a_path_prefix_is_requested(given: str, path: str) -> None:
    with answering(response(404, "")) as (port, requests):
        assert "?path=/PREFIX" in str(failure(f"pyesdb://127.0.0.1:{port}/shop?path={given}"))
    assert requests[0].split()[1].decode() == f"{path}/connect"


# -- tokens


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("form", ["{}\n", "\ufeff{}\r\n", "  {} "])
def test_white_space_around_a_token_is_ignored(
    form: str, encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = form.format(SECRET)
    assert parse(f"pyesdb://{text}@localhost").token == SECRET
    (tmp_path / "token").write_text(text, encoding)
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(tmp_path / "token"))
    assert parse("pyesdb://localhost").token == SECRET


@pytest.mark.parametrize(
    "content",
    [
        f"{SECRET}\n# billing\n".encode(),
        SECRET.encode("utf-16-le"),
        SECRET.encode("utf-16")[:-1],
        SECRET.encode() + b"\xff",
        f'"pyesdb_{SECRET:x<43}"'.encode(),
    ],
)
def test_a_malformed_token_is_not_shown(
    content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "token").write_bytes(content)
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(tmp_path / "token"))
    with answering() as (port, requests):
        assert "malformed" in str(failure(f"pyesdb://127.0.0.1:{port}"))
        assert "malformed" in str(failure(f"pyesdb://{SECRET}%0Ax@127.0.0.1:{port}"))
        monkeypatch.setenv("PYESDB_TOKEN_FILE", f"pyesdb_{SECRET:x<43}")
        assert "belongs in PYESDB_TOKEN" in str(failure(f"pyesdb://127.0.0.1:{port}"))
    assert requests == []


def test_the_token_file_is_read_again(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    file.write_text(add_token(database, "first"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYESDB_TOKEN_FILE", "token")
    with serving(database) as server, pyesdb.open(server.url(), timeout=60) as db:
        monkeypatch.chdir("/")
        follower = db.store().follow()
        (before,) = server.sessions
        file.write_text(add_token(database, "second"))
        operations.remove_token(database, "first")
        until(lambda: before not in server.sessions)
        database.store().append("s", NewEvent("After"))
        assert follower.get(60).type == "After"
        operations.remove_token(database, "second")
        with pytest.raises(pyesdb.Unauthenticated):
            follower.get(60)


def test_a_token_file_that_is_being_replaced_ends_no_client(
    database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connects() -> None:
        await (await dialer.connect("127.0.0.1", server.port, 60)).end()

    file = tmp_path / "token"
    file.write_text(add_token(database, "first"))
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(file))
    with serving(database) as server:
        dialer = Dialer(parse(server.url()))
        file.unlink()
        asyncio.run(connects())  # with the last token
        file.write_text("")
        operations.remove_token(database, "first")
        with pytest.raises(pyesdb.ConnectionLost, match="is empty"):
            asyncio.run(connects())
        file.write_text(add_token(database, "second"))
        asyncio.run(connects())


# -- TLS


@pytest.fixture
def authority(tmp_path: Path) -> Path:
    if shutil.which("openssl") is None:
        pytest.skip("openssl makes the certificates")
    return make_certificate(tmp_path, "first")[0]


@pytest.mark.slow
def test_the_tls_ca_option_implies_tls(authority: Path) -> None:
    with answering(response(400, "")) as (port, requests):
        address = f"pyesdb://{SECRET}@127.0.0.1:{port}"
        assert "?tls=off" in str(failure(f"{address}?tls_ca={authority}"))
        for options in (f"tls=off&tls_ca={authority}", "tls_ca=", f"tls_ca={authority}.missing"):
            assert isinstance(failure(f"{address}?{options}"), pyesdb.InvalidTarget)
    assert len(requests) == 1
    assert SECRET.encode() not in requests[0]


def test_the_error_for_a_dropped_plain_http_connection_suggests_tls() -> None:
    with answering() as (port, _):
        assert "?tls=on" in str(failure(f"pyesdb://127.0.0.1:{port}"))


@pytest.mark.slow
def test_the_tls_ca_file_is_reloaded_and_a_missing_file_is_a_retryable_error(
    authority: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(authority.parent)
    with answering() as (port, _):
        address = parse(f"pyesdb://127.0.0.1:{port}?tls_ca={authority.name}")
        monkeypatch.chdir("/")
        first, before = address.context(), authority.stat()
        assert isinstance(first, ssl.SSLContext)
        assert address.context() is first
        shutil.copy(make_certificate(tmp_path, "second")[0], authority)
        os.utime(authority, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert address.context() is not first
        authority.unlink()
        with pytest.raises(pyesdb.ConnectionLost, match="tls_ca"):
            asyncio.run(Dialer(address).connect("127.0.0.1", port, 60))
