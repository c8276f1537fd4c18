"""JSON numbers keep their digits where the library decodes a value and encodes it again."""

import copy
import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent
from pyesdb.model.events import raw_metadata, to_exact_cloudevent
from pyesdb.model.results import stored_metadata

NUMBERS = ["10.50", "1E+2", "-99999999999999999.99", "1e-400", "0.1"]
TEXT = f"[{','.join(NUMBERS)}]"
METADATA = {"n": msgspec.Raw(TEXT)}


@dataclass
class Paid:
    amounts: list[Decimal]


@dataclass
class Wrapped:
    paid: Paid


UPCASTERS: dict[str, Any] = {
    "moved": lambda data: {"paid": {"amounts": tuple(data["n"])}},
    "copied": lambda data: {"paid": {"amounts": copy.deepcopy(data)["n"]}},
    "converted": lambda data: {"paid": {"amounts": msgspec.convert(data["n"], list[float])}},
    "in an object": lambda data: {"paid": Paid(data["n"])},
}


def test_upcasters_pass_numbers_on_as_stored(db: Any, own_store: Any) -> None:
    own_store.append("s", NewEvent("E", METADATA))
    for name, upcaster in UPCASTERS.items():
        types = EventTypes()
        types.add(Wrapped, name="E", version=2)
        types.upcast("E", from_version=1)(upcaster)
        found = db.store(own_store.id, types=types).read("s").first().body.paid.amounts
        assert list(map(str, found)) == [str(Decimal(number)) for number in NUMBERS], name


def test_metadata_keeps_its_digits_when_keys_are_added(db: Any, own_store: Any) -> None:
    types = EventTypes()
    types.add(Paid)
    store = db.store(own_store.id, types=types)
    store.append("s", NewEvent("Paid", Paid([]), metadata=METADATA))
    stamped = store.read("s").first()
    caused = NewEvent("T", metadata=METADATA).caused_by(stamped)
    carried = NewEvent.from_cloudevent(json.dumps(stamped.to_cloudevent()).encode())
    for event in (stamped, caused, carried):
        assert TEXT.encode() in raw_metadata(event)
        assert [type(number) for number in event.metadata["n"]] == [float] * len(NUMBERS)


@pytest.mark.parametrize("text", [TEXT, "[1]", "[123456789012345678901234567890]"])
def test_metadata_of_snapshots_and_streams_keeps_its_digits(own_store: Any, text: str) -> None:
    own_store.append("s", NewEvent("E"))
    metadata = {"n": msgspec.Raw(text)}
    recorded = own_store.record_snapshot("cart", "s", 0, {}, metadata)
    own_store.set_stream_metadata("s", custom=metadata)
    snapshot, info = own_store.read_snapshot("cart", "s"), own_store.stream_info("s")
    assert [snapshot] == [recorded] == own_store.list_snapshots()
    assert snapshot.metadata == info.custom == {"n": json.loads(text)}
    assert stored_metadata(snapshot) == stored_metadata(info) == f'{{"n":{text}}}'.encode()


def test_a_number_that_no_reader_could_decode_is_refused() -> None:
    event = {"specversion": "1.0", "id": "1", "source": "a", "type": "T"}
    with pytest.raises(pyesdb.InvalidEvent, match="out of range"):
        NewEvent.from_cloudevent({**event, "pyesdbmetadata": '{"n": 1e400}'})


@pytest.mark.parametrize("text", [b"nope", b"{", b"", b'"\xff"'])
def test_raw_json_inside_data_or_metadata_is_checked(text: bytes) -> None:
    value = {"n": [1, msgspec.Raw(text)]}
    for arguments in ({"data": value}, {"metadata": value}):
        with pytest.raises(pyesdb.InvalidEvent, match="is not JSON"):
            NewEvent("T", **arguments)


def test_metadata_that_no_reader_could_decode_is_refused() -> None:
    with pytest.raises(pyesdb.InvalidEvent, match="out of range"):
        NewEvent("T", metadata={"n": msgspec.Raw(b"1e400")})


def test_extensions_of_cloudevents_keep_their_digits(own_store: Any) -> None:
    text = f'{{"specversion":"1.0","id":"1","source":"a","type":"T","n":{TEXT}}}'
    own_store.append("s", NewEvent.from_cloudevent(text.encode()))
    event = own_store.read("s").first()
    assert TEXT.encode() in raw_metadata(event)
    assert TEXT.encode() in msgspec.json.encode(to_exact_cloudevent(event))
    assert json.loads(json.dumps(event.to_cloudevent()))["n"] == json.loads(TEXT)
