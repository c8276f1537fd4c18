"""Messages arrive whole and in order, however the network and proxies divide them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from hypothesis import given, settings
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode
from websockets.protocol import CLIENT, SERVER, Protocol, Side, State

from pyesdb.wire.frames import FrameSplitter, encode_binary

HANDSHAKE = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n"
PAYLOADS = st.sampled_from([0, 1, 125, 126, 300, 65535, 65536]).map(lambda size: b"\r\n" * size)
FRAMES = st.one_of(
    PAYLOADS.map(lambda data: [Frame(Opcode.BINARY, data)]),
    PAYLOADS.map(lambda data: [Frame(Opcode.BINARY, data, False), Frame(Opcode.CONT, data)]),
    st.just([Frame(Opcode.PING, b"?")]),
)


def received(parts: Iterable[bytes], side: Side) -> list[bytes]:
    """The messages that a connection takes from what arrives after each other."""
    library = Protocol(side, state=State.OPEN)
    frames = FrameSplitter(masked=side is SERVER)
    found, begun, shaken = list[bytes](), b"", 0
    for part in parts:
        for whole, data in frames.split(part):
            if whole:
                found.append(data)
                continue
            rest = data[max(0, len(HANDSHAKE) - shaken) :]
            shaken += len(data)
            if not rest:
                continue
            library.receive_data(rest)
            assert library.parser_exc is None
            for event in library.events_received():
                assert isinstance(event, Frame)
                if event.opcode in (Opcode.BINARY, Opcode.CONT):
                    begun += event.data
                    if event.fin:
                        found.append(begun)
                        begun = b""
    return found


@settings(deadline=None)
@given(
    st.lists(FRAMES, max_size=6), st.lists(st.integers(0, 1000)), st.sampled_from([SERVER, CLIENT])
)
def test_messages_arrive_whole(messages: list[list[Frame]], cuts: list[int], side: Side) -> None:
    sent, wanted = HANDSHAKE, list[bytes]()
    for frames in messages:
        sent += b"".join(frame.serialize(mask=side is SERVER) for frame in frames)
        if frames[0].opcode is Opcode.BINARY:
            wanted.append(b"".join(frame.data for frame in frames))
    places = sorted({min(cut, len(sent)) for cut in cuts} | {0, len(sent)})
    parts = [sent[start:end] for start, end in pairwise(places)]
    assert received(parts, side) == wanted


@settings(deadline=None)
@given(PAYLOADS, st.sampled_from([SERVER, CLIENT]))
def test_the_websockets_library_parses_the_frames_that_we_send(data: bytes, side: Side) -> None:
    peer = Protocol(side, state=State.OPEN)
    peer.receive_data(encode_binary(data, masked=side is SERVER))
    assert peer.events_received() == [Frame(Opcode.BINARY, data)]
