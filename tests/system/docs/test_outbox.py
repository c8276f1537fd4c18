"""The manual's outbox publishes each event once to a real nats-server, although both are killed."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import nats
import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.cluster.fixtures import program
from tests.support.cluster.ports import free_ports
from tests.support.docs.examples import ROOT, files
from tests.support.waiting import until

__all__ = ["program"]

OUTBOX = files(ROOT / "docs" / "coming-from" / "postgresql-kafka.md")["outbox.py"]
TENANTS = "tenant-acme", "tenant-globex"
ORDERS = "order-1", "order-2", "order-3"


@contextmanager
def killed_afterwards(*command: str | Path) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
            assert process.poll() is None, f"{command[0]} has ended by itself"
        finally:
            process.kill()


@contextmanager
def broker(nats_server: Path, port: int, folder: Path) -> Iterator[None]:
    def is_listening() -> bool:
        with socket.socket() as trial:
            return trial.connect_ex(("127.0.0.1", port)) == 0

    with killed_afterwards(nats_server, "-js", "-sd", folder, "-a", "127.0.0.1", "-p", str(port)):
        until(is_listening)
        yield


async def read_messages() -> list[tuple[str, str, object]]:
    """The subject, the order and the data of each message that the broker has stored."""
    async with await nats.connect(os.environ["NATS_URL"]) as connection:
        manager = connection.jsm()
        last = (await manager.stream_info("orders")).state.last_seq
        messages = [await manager.get_msg("orders", number + 1) for number in range(last)]
    return [
        (str(message.subject), (message.headers or {})["Order"], json.loads(message.data or b""))
        for message in messages
    ]


@pytest.mark.slow
def test_each_event_arrives_once_and_in_the_order_of_its_stream(
    program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("NATS_URL", f"nats://127.0.0.1:{port}")
    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path / "shop"))
    with pyesdb.open(tmp_path / "shop") as db:
        stores = [db.create_store(tenant) for tenant in TENANTS]

        def append(order: str) -> None:
            for store in stores:
                types = "OrderPlaced", "NoteTaken", "OrderPaid"
                store.append(order, [NewEvent(name, {"of": order}) for name in types])

        def is_published(store: pyesdb.Store) -> bool:
            try:
                info = store.subscription_info("outbox")
            except pyesdb.SubscriptionNotFound:
                return False
            assert not info.parked
            return not (info.lag or info.in_flight)

        def wait_until_published() -> None:
            until(lambda: all(map(is_published, stores)))

        append(ORDERS[0])
        with ExitStack() as outbox:
            with broker(program, port, tmp_path / "nats"):
                outbox.enter_context(killed_afterwards(sys.executable, "-c", OUTBOX))
                wait_until_published()
            append(ORDERS[1])
            until(lambda: all(store.subscription_info("outbox").in_flight for store in stores))
            assert not any(map(is_published, stores))
            with broker(program, port, tmp_path / "nats"):
                wait_until_published()
                outbox.close()
                append(ORDERS[2])
                for store in stores:  # as if the kill had lost every acknowledgement
                    store.reset_subscription("outbox", after=0)
                with killed_afterwards(sys.executable, "-c", OUTBOX):
                    wait_until_published()
                messages = asyncio.run(read_messages())

    by_stream = sorted(messages, key=lambda message: (message[0].split(".")[1], message[1]))
    assert by_stream == [
        (f"orders.{tenant}.{name}", order, {"of": order})
        for tenant in TENANTS
        for order in ORDERS
        for name in ("OrderPlaced", "OrderPaid")
    ]
