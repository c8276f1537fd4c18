"""A conversation of a client and its server, recorded for each version of the protocol.

python -m tests.support.server.recorded records the present version. A recording stands for the
clients and servers that are installed, so only a release may write it. 0.6.0 has written `1.json`.
"""

import base64
import json
import tempfile
from pathlib import Path
from typing import Any

import msgspec

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client.link import Link
from pyesdb.wire import messages as m
from tests.support.earlier_catalogs import catalogs_beginning_after

PLACE = Path(__file__).parents[1] / "golden" / "protocol"


def conversation(db: Any) -> list[Any]:
    """Calls of all kinds; returns what they gave, without times."""
    store = db.store()
    said: list[Any] = []

    def failing(call: Any) -> None:
        try:
            call()
        except pyesdb.PyesdbError as error:
            said.append(error.code)

    result = store.append("order-1", [NewEvent("Placed", {"total": 3}, tags=["eu"]) for _ in "ab"])
    said.append([result.version, result.position, result.duplicate])
    failing(lambda: store.append("order-1", NewEvent("Paid"), expected=7))
    said += [[e.position, e.type, e.json(), list(e.tags)] for e in store.read("order-1")]
    said += [event.position for event in store.read_all(select=select.tags("eu"), hidden=True)]
    failing(lambda: store.read("nobody"))
    with store.follow(hidden=True) as follower:
        said.append(follower.get(0).version)
    store.save_subscription("invoices", select.event_type("Placed"))
    with store.consume("invoices", hidden=True) as consumer:
        event = consumer.get(10)
        said.append([event.position, event.attempt])
        consumer.ack(event)
        consumer.flush()
    said.append(store.subscription_info("invoices").parked)
    store.record_snapshot("sum", "order-1", 1, {"total": 6})
    said.append(store.read_snapshot("sum", "order-1").json())
    store.set_stream_metadata("order-1", max_count=5)
    store.delete_stream("order-1")
    said.append(store.exists("order-1"))
    db.create_store("acme", description="Acme")
    said += list(db.list_stores())
    failing(lambda: db.store("nobody").version("s"))
    said += [store.verify().ok, store.scavenge().events, store.stats().streams]
    return said


class Recorded:
    """What was said in one version."""

    def __init__(self, path: Path) -> None:
        found = json.loads(path.read_text("utf-8"))
        self.said: list[Any] = found["said"]
        self.up: list[bytes] = [base64.b64decode(text) for text in found["up"]]
        self.down: list[bytes] = [base64.b64decode(text) for text in found["down"]]


def record() -> Path:
    """Write the conversation of the present version."""
    from tests.support.server.tools import serving

    up: list[bytes] = []
    down: list[bytes] = []
    receive, frame = Link.receive, m.frame

    def received(self: Link, data: bytes) -> None:
        if m.from_server(data):
            down.append(data)
        receive(self, data)

    def framed(messages: list[bytes]) -> bytes:
        data = frame(messages)
        first = msgspec.msgpack.decode(messages[0])[0] if messages else ""
        if first in ("hello", "call"):
            up.append(data)
        elif first == "welcome":
            down.append(data)
        return data

    with (
        catalogs_beginning_after(0),
        tempfile.TemporaryDirectory() as folder,
        pyesdb.open(folder, durability="os") as database,
        serving(database, open_to_all=True) as server,
    ):
        Link.receive, m.frame = received, framed  # type: ignore[method-assign]
        with pyesdb.open(server.url()) as db:
            said = conversation(db)
    PLACE.mkdir(exist_ok=True)
    path = PLACE / f"{m.PROTOCOL}.json"
    frames = {"up": up, "down": down}
    found = {
        way: [base64.b64encode(data).decode() for data in all_] for way, all_ in frames.items()
    }
    path.write_text(json.dumps({"said": said, **found}, indent=1) + "\n", "utf-8")
    return path


if __name__ == "__main__":
    print(record())
