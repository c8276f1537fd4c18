"""Tenants, tokens, TLS, and the option that switches the protocol on."""

import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from tests.support.kurrent.raw import GOSSIP, STREAMS, RawClient, framed, messages
from tests.support.kurrent.server import (
    KurrentServer,
    event,
    kurrent_server,
    new_store,
    official,
)
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import until

pytestmark = pytest.mark.slow

kurrent = official()
errors = kurrent.exceptions
ANY, NO_STREAM = kurrent.StreamState.ANY, kurrent.StreamState.NO_STREAM


@pytest.fixture
def db(tls_server: KurrentServer) -> Iterator[pyesdb.Database]:
    with tls_server.open() as found:
        yield found


def tenant(db: pyesdb.Database, *may: str) -> tuple[str, str]:
    """A new store, and a token with the same name for it."""
    name = new_store(db).id
    return name, operations.add_token(db, name, stores=[name], may=may or ["manage"])


@pytest.mark.smoke
def test_tenants_with_the_same_streams_see_nothing_of_each_other(
    tls_server: KurrentServer, db: pyesdb.Database
) -> None:
    (one, one_token), (two, two_token) = tenant(db), tenant(db)
    shared = event("Shared")
    with tls_server.client(one, one_token) as first, tls_server.client(two, two_token) as second:
        subscription = second.subscribe_to_all()
        first.append_to_stream("order-1", current_version=ANY, events=[event("Secret")])
        for client in (first, second):  # the same id is no repetition in another store
            client.append_to_stream("order-1", current_version=ANY, events=[shared])
        first.set_stream_metadata("order-1", metadata={"secret": 1})
        first.tombstone_stream("order-1", current_version=ANY)
        assert next(subscription).type == "Shared"
        for found in (second.read_all(), second.get_stream("$ce-order", resolve_links=True)):
            assert [(e.type, e.commit_position) for e in found] == [("Shared", 1)]
        assert second.get_stream_metadata("order-1") == ({}, NO_STREAM)
    refusals = set()
    for store in (one, "missing"):
        with tls_server.client(store, two_token) as intruder:
            with pytest.raises(errors.AccessDeniedError) as refused:
                list(intruder.read_all())
            refusals.add(str(refused.value).replace(f"store {store!r}", ""))
            with pytest.raises(errors.AccessDeniedError):
                intruder.append_to_stream("a", current_version=ANY, events=[event()])
    assert len(refusals) == 1
    until(lambda: any(e.stream == f"$refused-{two}" for e in db.audit()))


def test_each_call_needs_its_right(tls_server: KurrentServer, db: pyesdb.Database) -> None:
    store, writer_token = tenant(db, "write")
    user_token = operations.add_token(db, f"{store}-user", stores=[store], may=["read", "write"])
    with tls_server.client(store, writer_token) as writer:
        for events in ([], [event()]):
            writer.append_to_stream("a", current_version=NO_STREAM, events=events)
        with pytest.raises(errors.WrongCurrentVersionError):
            writer.append_to_stream("a", current_version=NO_STREAM, events=[event()])
        with pytest.raises(errors.AccessDeniedError):
            writer.get_stream("a")
    with tls_server.client(store, user_token) as user:
        with pytest.raises(errors.AccessDeniedError):
            user.tombstone_stream("a", current_version=ANY)
        with pytest.raises(errors.AccessDeniedError):
            user.set_stream_metadata("a", metadata={"$maxCount": 1})
        user.delete_stream("a", current_version=ANY)
    with (
        tls_server.client(store) as admin,
        pytest.raises(errors.GrpcError, match="not be enforced"),
    ):
        admin.set_stream_metadata("a", metadata={"$acl": {"$r": "ops"}})


def test_a_write_only_token_can_repeat_an_append(
    tls_server: KurrentServer, db: pyesdb.Database
) -> None:
    store, token = tenant(db, "write")
    with tls_server.client(store, token) as writer:

        def append(expected: Any, new: Any, trace: int) -> int:
            traced = replace(new, metadata=b'{"trace": %d}' % trace)
            return writer.append_to_stream("a", current_version=expected, events=traced)

        first, second = event(), event()
        with pytest.raises(errors.WrongCurrentVersionError):
            append(0, second, 0)
        assert [append(NO_STREAM, first, trace) for trace in (0, 1)] == [1, 1]
        assert [append(0, second, trace) for trace in (0, 0, 1)] == [2, 2, 2]
        with pytest.raises(errors.WrongCurrentVersionError):
            append(7, second, 0)
    assert db.store(store).version("a") == 1


def test_a_removed_token_ends_its_subscriptions(
    tls_server: KurrentServer, db: pyesdb.Database
) -> None:
    store, token = tenant(db)
    with tls_server.client(store, token) as client, RawClient(tls_server, store, token) as raw:
        subscription = client.subscribe_to_all()
        batch = messages().BatchRequest(
            correlation={"halves": {}}, target={"stream": {"name": "a"}}, is_final=True
        )
        stream = raw.start(STREAMS + "BatchAppend", framed(batch), end=False)
        while not raw.responses[stream].body:
            raw.read()
        operations.remove_token(db, store)
        for call in (lambda: next(subscription), lambda: client.get_stream("a")):
            with pytest.raises(errors.UnauthenticatedError):
                call()
        assert raw.response(stream).status[0] == 16


def test_an_expired_token_ends_its_subscriptions(
    tls_server: KurrentServer, db: pyesdb.Database
) -> None:
    store = new_store(db).id
    token = operations.add_token(db, store, stores=[store], may=["read"], expires=1)
    with tls_server.client(store, token) as client:
        for call in (lambda: next(client.subscribe_to_all()), lambda: client.get_stream("a")):
            with pytest.raises(errors.UnauthenticatedError, match="expired at"):
                call()


def test_only_discovery_needs_no_token(tls_server: KurrentServer) -> None:
    with tls_server.client(token="wrong") as client:
        for _ in range(50):
            with pytest.raises(errors.UnauthenticatedError, match="password is the access token"):
                client.get_stream("a")
        (member,) = client.read_gossip()
        assert (member.state, member.address, member.port) == (
            "NODE_STATE_LEADER",
            "127.0.0.1",
            tls_server.port,
        )
    with RawClient(tls_server, token="") as raw:
        assert raw.call(GOSSIP).status[0] == 0
        assert raw.call(STREAMS + "Read").status[0] == 16
        assert raw.call(STREAMS + "Read", headers={"authorization": "Basic /w=="}).status[0] == 16


@pytest.mark.parametrize(("proxy", "host"), [("127.0.0.1", "127.0.0.9"), ("::1", "127.0.0.1")])
def test_the_audit_has_the_address_that_a_trusted_proxy_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, proxy: str, host: str
) -> None:
    monkeypatch.setenv("FORWARDED_ALLOW_IPS", proxy)
    with kurrent_server(tmp_path, tls=True) as server, server.open() as db:
        store, token = tenant(db, "write")
        with RawClient(server, store, token) as raw:
            read = framed(messages().ReadRequest(options={"all": {}, "count": 1}))
            raw.call(STREAMS + "Read", read, {"x-forwarded-for": "127.0.0.9"})
        until(lambda: any(e.stream == f"$refused-{store}" for e in db.audit()))
        refusal = next(e for e in db.audit() if e.stream == f"$refused-{store}")
        assert host in f"{refusal.data!r}{refusal.metadata}"


def test_conflicting_or_invalid_store_names_in_headers_are_refused(
    open_server: KurrentServer, native: pyesdb.Store
) -> None:
    read = framed(messages().ReadRequest(options={"all": {}, "count": 1}))

    def status(**headers: str) -> tuple[int, str]:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return raw.call(STREAMS + "Read", read, named).status

    with RawClient(open_server, native.id) as raw:
        assert status(authorization="Basic YWRtaW46Y2hhbmdlaXQ=") == (0, "")  # admin:changeit
        assert "different stores" in status(authorization="Basic YWNtZTp4")[1]  # acme:x
        assert "connectionName=" in status(authorization="Basic YWNtZTp4", connection_name="x")[1]
        assert "reserved" in status(connection_name="store.$system")[1]
        assert "does not answer to the name" in status(**{":authority": "rebound.example"})[1]


@pytest.mark.parametrize(("offered", "chosen"), [(["h2", "http/1.1"], "http/1.1"), (["h2"], "h2")])
def test_a_client_that_offers_http_1_and_http_2_gets_http_1(
    tls_server: KurrentServer, offered: list[str], chosen: str
) -> None:
    context = ssl.create_default_context(cafile=tls_server.certificate)
    context.set_alpn_protocols(offered)
    plain = socket.create_connection(("127.0.0.1", tls_server.port))
    with context.wrap_socket(plain, server_hostname="localhost") as secured:
        assert secured.selected_alpn_protocol() == chosen


def test_a_subscription_survives_a_new_certificate(tmp_path: Path) -> None:
    with kurrent_server(tmp_path, tls=True) as server, server.client() as before:
        subscription = before.subscribe_to_all()
        server.new_certificate()
        server.process.send_signal(signal.SIGHUP)
        until(lambda: "read again" in server.log.read_text())
        with server.client() as after:
            after.append_to_stream("a", current_version=ANY, events=event("New"))
        assert next(subscription).type == "New"


def refusal(data: Path, *options: str, prelude: str = "", **variables: str) -> str:
    program = f"import sys\n{prelude}\nfrom pyesdb.cli import main\nmain()"
    command = [sys.executable, "-c", program, "serve", "--port", "0", "--data", str(data), *options]
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 2
    return done.stderr


def test_the_server_does_not_start_with_an_unusable_kurrent_configuration(tmp_path: Path) -> None:
    assert "Add --insecure" in refusal(tmp_path, PYESDB_KURRENT="on")
    hidden = "sys.modules['re2'] = None"
    assert 'pip install "pyesdb[kurrent]"' in refusal(tmp_path, "--kurrent", prelude=hidden)


def test_a_server_without_the_option_imports_none_of_its_libraries(tmp_path: Path) -> None:
    log = tmp_path / "imports"
    options: list[Any] = ["serve", "--port", "0", "--insecure", "--data", tmp_path / "data"]
    environment = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}
    with (
        open(log, "wb") as file,
        subprocess.Popen(
            [*COMMAND, *options], stdout=subprocess.PIPE, stderr=file, env=environment, text=True
        ) as process,
    ):
        assert process.stdout is not None
        assert "serving" in process.stdout.readline()
        process.terminate()
    imported = {line.split()[-1] for line in log.read_text().splitlines() if line}
    assert "uvicorn" in imported
    assert imported.isdisjoint(("h2", "re2", "google.protobuf", "pyesdb.server.kurrent"))
