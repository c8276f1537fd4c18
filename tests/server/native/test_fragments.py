"""Messages that a proxy has divided into several frames keep their order."""

import threading
from contextlib import suppress

from websockets.exceptions import ConnectionClosed
from websockets.sync.server import ServerConnection, serve

import pyesdb
from pyesdb.wire import codec
from pyesdb.wire import messages as m


def test_the_parts_of_an_answer_keep_their_order() -> None:
    """The first part comes in two frames, the last one in a single frame."""
    wanted = {f"template-{number}": {"description": "x" * number} for number in range(100)}
    value = codec.encode_answer(wanted)

    def answer(client: ServerConnection) -> None:
        client.recv()
        welcome = m.Welcome(m.PROTOCOL, "test", "database", "default", 10, 1 << 20)
        client.send(m.frame([m.encode(welcome)]))
        (call,) = m.decode_client_messages(client.recv(decode=False))
        assert isinstance(call, m.Call)
        part = m.frame([m.encode(m.Answer(call.n, value[:1000], more=True))])
        last = m.frame([m.encode(m.Answer(call.n, value[1000:]))])
        client.send([part[:500], part[500:]])
        client.send(last)
        with suppress(ConnectionClosed):  # this thread would log the error during a later test
            client.recv()

    with serve(answer, "127.0.0.1", 0, compression=None) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pyesdb.open(f"pyesdb://127.0.0.1:{server.socket.getsockname()[1]}") as db:
            assert db.templates() == wanted
