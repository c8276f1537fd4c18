"""The official Node client, and subscriptions that are idle for long."""

import io
import subprocess
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb.transfer import import_events
from tests.support.kurrent import server as support
from tests.support.kurrent.server import KurrentServer, new_store
from tests.support.programs import node_package, program

pytestmark = pytest.mark.slow

PROGRAM = Path(support.__file__).with_name("client.mjs")


def command(server: KurrentServer, store: str, scenario: str) -> list[Any]:
    trust = f"?tlsCAFile={server.certificate}" if server.certificate else ""
    package = node_package("@kurrent/kurrentdb-client")
    address = server.address(store).replace(
        "@127.0.0.1", "@localhost"
    )  # for TLS, Node needs a name
    return [program("node"), PROGRAM, package, address + trust, scenario]


@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["open_server", "tls_server"])
def test_the_node_client_reads_and_writes_one_store(
    request: pytest.FixtureRequest, kind: str
) -> None:
    server: KurrentServer = request.getfixturevalue(kind)
    with server.open() as db:
        store = new_store(db)
        store.append("native", pyesdb.NewEvent("Native", {"n": 1}, metadata={"m": 2}))
        done = subprocess.run(
            command(server, store.id, "streams"), capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        first, second = store.read("node-1")
    assert (first.json(), first.metadata) == ({"ö": 1}, {"by": "node"})
    assert (second.data, second.content_type) == (b"\xff\0", "application/octet-stream")


@pytest.mark.parametrize("language", ["Node", "Python"])
def test_a_file_from_a_client_is_imported(
    open_server: KurrentServer, native: pyesdb.Store, client: Any, language: str
) -> None:
    events = [
        pyesdb.NewEvent("Json", {"ö": 1}, metadata={"by": "ada"}),
        pyesdb.NewEvent("Bytes", b"\x08\x96\x01", metadata={"$bytes": "/wA="}),
        pyesdb.NewEvent("Empty", b""),
    ]
    native.append("order-1", events)
    if language == "Node":
        words = command(open_server, native.id, "dump")
        content = subprocess.run(words, capture_output=True, check=True).stdout
    else:
        own = (event for event in client.read_all() if not event.stream_name.startswith("$"))
        content = b"".join(msgspec.json.encode(event) + b"\n" for event in own)
    with open_server.open() as db:
        target = new_store(db)
        import_events(target, io.BytesIO(content))
        for old, new in zip(native.read("order-1"), target.read("order-1"), strict=True):
            assert (new.id, new.type, new.data) == (old.id, old.type, old.data)
            assert (new.metadata, new.content_type) == (old.metadata, old.content_type)
            assert timedelta() <= old.created - new.time < timedelta(seconds=1)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_subscriptions_that_are_idle_for_two_minutes_stay_alive(
    open_server: KurrentServer, native: pyesdb.Store, client: Any
) -> None:
    words = command(open_server, native.id, "idle")
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline() == "subscribed\n"
            with (
                open_server.client(native.id) as unused,
                client.subscribe_to_stream("late") as late,
            ):
                unused.get_commit_position()
                time.sleep(120)  # the passing of time is what is tested
                native.append("late", pyesdb.NewEvent("Late"))
                assert next(late).type == unused.get_stream("late")[0].type == "Late"
            assert node.wait() == 0
        finally:
            node.kill()
