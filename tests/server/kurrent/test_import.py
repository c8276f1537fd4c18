"""`pyesdb import kurrentdb://...` with the official client. The source is a server of PyESDB."""

import json
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import transfer
from tests.support.kurrent.groups import figures
from tests.support.kurrent.server import KurrentServer, event, new_store, official
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

ANY = official().StreamState.ANY


def command(*words: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *map(str, words)], capture_output=True, text=True, check=False)


def seen(client: Any, stream: str) -> Any:
    """What a client reads of a stream and its metadata."""
    try:
        events = [
            (e.id, e.type, e.data, e.metadata, e.content_type, e.stream_position, e.recorded_at)
            for e in client.get_stream(stream)
        ]
    except official().exceptions.KurrentDBClientError as error:
        return type(error)
    return events, client.get_stream_metadata(stream)[0]


def test_a_client_reads_the_same_events_from_the_source_and_the_imported_store(
    open_server: KurrentServer, native: pyesdb.Store, client: Any
) -> None:
    streams = "odd", "cut", "capped", "deleted", "gone", "revived"
    for stream in streams * 3:
        client.append_to_stream(stream, events=event(metadata=b'{"a": 1.0}'), current_version=ANY)
    odd = [
        event(data=b"not JSON", metadata=b"\xff"),
        event("$>", b"2@cut", content_type="application/octet-stream"),
    ]
    client.append_to_stream("odd", events=odd, current_version=ANY)
    client.set_stream_metadata("cut", metadata={"$tb": 2, "owner": "ada"})
    with open_server.open() as db:
        target = new_store(db)
        with open_server.client(target.id) as moved:

            def compare() -> int:
                done = transfer.import_kurrentdb(target, open_server.address(native.id))
                assert [seen(moved, one) for one in streams] == [seen(client, s) for s in streams]
                return done.events

            assert compare() == 18
            client.set_stream_metadata("capped", metadata={"$maxCount": 1, "$maxAge": 3600})
            client.delete_stream("deleted", current_version=ANY)
            client.tombstone_stream("gone", current_version=ANY)
            client.append_to_stream("revived", events=event(), current_version=ANY)
            client.delete_stream("revived", current_version=ANY)
            client.append_to_stream("revived", events=event(), current_version=ANY)
            assert compare() == 1
            client.delete_stream("revived", current_version=ANY)
            native.scavenge()
            client.append_to_stream("odd", events=event(), current_version=ANY)
            assert compare() == 1
            assert compare() == 0


def test_the_import_creates_groups_or_reports_why_it_could_not(
    open_server: KurrentServer, native: pyesdb.Store, client: Any
) -> None:
    client.append_to_stream("a", events=[event() for _ in range(4)], current_version=ANY)
    client.create_subscription_to_stream("g", "a", max_retry_count=3, consumer_strategy="Pinned")
    client.create_subscription_to_all("everything")
    address = open_server.address(native.id)
    with open_server.open() as db:
        target = new_store(db)
        done = transfer.import_kurrentdb(target, address)
        assert {one.group: one.created for one in done.groups} == {"g": True, "everything": False}
        native.reset_subscription("a::g", after=2)
        transfer.import_kurrentdb(target, address)
        with open_server.client(target.id) as moved:
            info = moved.get_subscription_info("g", "a")
            assert (info.max_retry_count, info.consumer_strategy) == (3, "Pinned")
            with moved.read_subscription_to_stream("g", "a") as events:
                assert next(events).stream_position == 2
        target.reset_subscription("a::g", after=4)
        done = transfer.import_kurrentdb(target, address)
        assert "already in use" in {one.group: one.reason for one in done.groups}["g"]


@pytest.mark.parametrize(("acked", "first"), [((0, 1, 2), 3), ((), 0), ((0, 2, 9), 1)])
def test_an_imported_group_delivers_the_unacknowledged_events(
    open_server: KurrentServer, native: pyesdb.Store, client: Any, acked: Any, first: int
) -> None:
    client.append_to_stream("a", events=[event() for _ in range(10)], current_version=ANY)
    client.create_subscription_to_stream("g", "a")
    with client.read_subscription_to_stream("g", "a") as events:
        received = [next(events) for _ in range(10)]
        for revision in acked:
            events.ack(received[revision])
        until(lambda: equals(figures(native, "a::g"), (0, 10 - len(acked), 0)))
    until(lambda: equals(figures(native, "a::g"), (10 - len(acked), 0, 0)))
    with open_server.open() as db:
        target = new_store(db)
        (group,) = transfer.import_kurrentdb(target, open_server.address(native.id)).groups
    assert (group.created, group.checkpoint) == (True, str(first - 1) if first else "")
    with (
        open_server.client(target.id) as moved,
        moved.read_subscription_to_stream("g", "a") as events,
    ):
        assert [next(events).stream_position for _ in range(first, 10)] == list(range(first, 10))


def test_the_checkpoint_advances_past_parked_events_but_not_past_events_in_flight(
    native: pyesdb.Store, client: Any
) -> None:
    client.append_to_stream("a", events=[event() for _ in range(3)], current_version=ANY)
    client.create_subscription_to_all("g")
    with client.read_subscription_to_all("g") as events:
        first, _, last = (next(events) for _ in range(3))
        events.nack(first, "park")
        events.ack(last)
        until(lambda: equals(figures(native, native.subscriptions()[0].name), (0, 1, 1)))
        assert client.get_subscription_info("g").last_checkpointed_event_position == "C:1/P:1"


def test_a_retry_with_an_expected_revision_recognizes_imported_events(
    open_server: KurrentServer, native: pyesdb.Store, client: Any
) -> None:
    events = [event() for _ in range(3)]
    client.append_to_stream("a", events=events, current_version=ANY)
    with open_server.open() as db:
        target = new_store(db)
        transfer.import_kurrentdb(target, open_server.address(native.id))
    with open_server.client(target.id) as moved:
        moved.append_to_stream("a", events=events[1:], current_version=0)
        assert seen(moved, "a") == seen(client, "a")


def test_a_group_that_starts_past_the_end_of_its_stream_keeps_its_start(
    open_server: KurrentServer, native: pyesdb.Store, client: Any
) -> None:
    client.append_to_stream("a", events=event(), current_version=ANY)
    client.create_subscription_to_stream("g", "a", stream_position=3)
    with open_server.open() as db:
        target = new_store(db)
        transfer.import_kurrentdb(target, open_server.address(native.id))
    with open_server.client(target.id) as moved:
        moved.append_to_stream("a", events=[event() for _ in range(3)], current_version=0)
        with moved.read_subscription_to_stream("g", "a") as events:
            assert next(events).stream_position == 3


def test_a_killed_import_resumes(
    open_server: KurrentServer, native: pyesdb.Store, tmp_path: Path
) -> None:
    for _ in range(4):
        native.append_many(pyesdb.Append(f"s-{n % 47}", pyesdb.NewEvent("E")) for n in range(2000))
    words = "import", open_server.address(native.id), "--data", str(tmp_path)
    with pyesdb.open(tmp_path) as db:
        with subprocess.Popen([*COMMAND, *words]) as first, db.store().follow() as follower:
            next(follower)
            first.kill()
        done = command(*words, "--json")
        assert json.loads(done.stdout)["position"] == 8000, done.stderr
        copied, original = (
            [(e.stream, e.version, e.id) for e in store.read_all()]
            for store in (db.store(), native)
        )
        assert copied == original
    assert command("kurrent-position", 4321, "--data", tmp_path).stdout == "4321\n"
    converted = command("kurrent-position", 7, "--data", tmp_path, "--json")
    assert json.loads(converted.stdout) == {"position": 7}


def test_credentials_are_used_and_never_shown(tls_server: KurrentServer, tmp_path: Path) -> None:
    with tls_server.open() as db:
        source = new_store(db)
        source.append("a", pyesdb.NewEvent("E"))
    trusted, data = f"?tlsCaFile={tls_server.certificate}", tmp_path / "new"
    wrong = command(
        "import", tls_server.address(source.id, "se@cr/et#") + trusted, "--create", "--data", data
    )
    assert (wrong.returncode, data.exists()) == (5, False)
    assert wrong.stderr.startswith("Unauthenticated")
    assert "cr/et" not in wrong.stderr
    address = tls_server.address(source.id).replace("kurrentdb:", "esdb+discover:") + trusted
    done = command("import", address, "--create", "--data", data)
    assert done.stdout.startswith("1 event stored"), done.stderr
    files = [path.read_bytes() for path in data.rglob("*") if path.is_file()]
    assert not any(tls_server.token.encode() in content for content in files)
    extra = command("import", "-", address, "--data", data)
    assert extra.returncode == 2
    assert tls_server.token not in done.stdout + done.stderr + extra.stderr


@pytest.mark.parametrize(
    ("address", "error"),
    [
        ("kurrentdb://admin:hunter2@{}", transfer.SourceUnavailable),
        ("kdb://admin:hunter2@{0},{0}?maxDiscoverAttempts=1", transfer.SourceUnavailable),
        ("kurrentdb+discover://admin:hunter2@{0},{0}", pyesdb.RequestError),
        ("kurrentdb://hunter2@{}", pyesdb.RequestError),
        ("kurrentdb://admin:hunter2@{}?tls=maybe", pyesdb.RequestError),
        ("kurrentdb://admin:hunter2@{}?tlsCaFile=missing.pem", pyesdb.RequestError),
        ("kurrentdb://admin:hunter2", pyesdb.RequestError),
        ("kurent://admin:hunter2@{}", pyesdb.RequestError),
    ],
)
def test_a_bad_address_fails_without_showing_its_password(address: str, error: Any) -> None:
    with socket.socket() as closed, pyesdb.open(":memory:") as db:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(error) as raised:
            transfer.import_kurrentdb(
                db.store(), address.format("{}:{}".format(*closed.getsockname()))
            )
    assert "hunter2" not in str(raised.value)
    assert raised.value.__context__ is None
