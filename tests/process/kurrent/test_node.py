"""The official Node client, and subscriptions that are idle for long."""

import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.kurrent import server as support
from tests.support.kurrent.server import KurrentServer, new_store
from tests.support.programs import node_package, program

PROGRAM = Path(support.__file__).with_name("client.mjs")


def command(server: KurrentServer, store: str, scenario: str) -> list[Any]:
    trust = f"?tlsCAFile={server.certificate}" if server.certificate else ""
    package = node_package("@kurrent/kurrentdb-client")
    return [program("node"), PROGRAM, package, server.address(store) + trust, scenario]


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


@pytest.mark.release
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
