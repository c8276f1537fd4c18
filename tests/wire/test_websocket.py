"""Messages arrive whole and in order, however the network and proxies divide them."""

import asyncio
import tracemalloc
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from websockets.frames import CloseCode, Frame, Opcode
from websockets.protocol import CLIENT, SERVER, Side

from pyesdb.wire.messages import FRAME_BYTES_MAX
from pyesdb.wire.websocket import OpenWebSocket

PAYLOADS = st.sampled_from([0, 1, 125, 126, 300, 65535, 65536]).map(lambda size: b"\r\n" * size)
FRAMES = st.one_of(
    PAYLOADS.map(lambda data: [Frame(Opcode.BINARY, data)]),
    PAYLOADS.map(lambda data: [Frame(Opcode.BINARY, data, False), Frame(Opcode.CONT, data)]),
    st.just([Frame(Opcode.PING, b"?")]),
)


class Receiver(OpenWebSocket):
    """Has no network, and handles each message directly unless that message is `b"later"`."""

    def __init__(self, side: Side) -> None:
        self.network = Mock(is_closing=lambda: False)
        super().__init__(self.network, side)
        self.messages: list[bytes] = []
        self.long_parts = 0
        self.set_receiver(lambda data: data != b"later" and not self.messages.append(data))

    def on_long_message(self) -> None:
        self.long_parts += 1


def from_client(*frames: Frame) -> bytes:
    return b"".join(frame.serialize(mask=True) for frame in frames)


@settings(deadline=None)
@given(
    st.lists(FRAMES, max_size=6), st.lists(st.integers(0, 1000)), st.sampled_from([SERVER, CLIENT])
)
def test_messages_arrive_whole(messages: list[list[Frame]], cuts: list[int], side: Side) -> None:
    sent = b""
    expected: list[bytes] = []
    for frames in messages:
        sent += b"".join(frame.serialize(mask=side is SERVER) for frame in frames)
        if frames[0].opcode is Opcode.BINARY:
            expected.append(b"".join(frame.data for frame in frames))
    receiver = Receiver(side)
    for start, end in pairwise(sorted({min(cut, len(sent)) for cut in cuts} | {0, len(sent)})):
        receiver.data_received(sent[start:end])
    assert receiver.messages == expected


def test_no_message_overtakes_one_that_waits_and_reading_pauses_meanwhile() -> None:
    receiver = Receiver(SERVER)
    frames = [Frame(Opcode.BINARY, data) for data in (b"first", b"later", b"last")]
    receiver.data_received(from_client(*frames))
    assert receiver.messages == [b"first"]
    assert receiver.network.pause_reading.called
    assert asyncio.run(receiver.next_message()) == frames[1]
    assert not receiver.network.resume_reading.called
    assert asyncio.run(receiver.next_message()) == frames[2]
    assert receiver.network.resume_reading.called


def test_empty_fragments_use_no_memory() -> None:
    receiver = Receiver(SERVER)
    fragments = from_client(Frame(Opcode.CONT, b"", False)) * 100
    receiver.data_received(from_client(Frame(Opcode.BINARY, b"a", False)))
    tracemalloc.start()
    try:
        for _ in range(50):
            receiver.data_received(fragments)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    traces = snapshot.filter_traces([tracemalloc.Filter(True, "*websocket*")]).traces
    assert sum(trace.size for trace in traces) < 20_000
    receiver.data_received(from_client(Frame(Opcode.CONT, b"b")))
    assert receiver.messages == [b"ab"]


def test_the_size_limit_applies_to_all_fragments_together() -> None:
    receiver = Receiver(SERVER)
    first = Frame(Opcode.BINARY, bytes(FRAME_BYTES_MAX), False)
    receiver.data_received(from_client(first, Frame(Opcode.CONT, b"x")))
    assert receiver.messages == []
    assert receiver.network.write.call_args.args[0][2:4] == CloseCode.MESSAGE_TOO_BIG.to_bytes(2)
    assert receiver.network.close.called
    assert asyncio.run(receiver.next_message()) is None


@pytest.mark.parametrize(
    ("frame", "received_bytes", "long_parts"),
    [
        (Frame(Opcode.PING, bytes(125)), None, 0),
        (Frame(Opcode.BINARY, bytes(1000)), None, 0),
        (Frame(Opcode.BINARY, bytes(1000)), 500, 1),
        (Frame(Opcode.BINARY, bytes(100_000)), None, 1),
    ],
)
def test_only_long_messages_count_as_progress(
    frame: Frame, received_bytes: int | None, long_parts: int
) -> None:
    receiver = Receiver(SERVER)
    receiver.data_received(from_client(frame)[:received_bytes])
    assert receiver.long_parts == long_parts
