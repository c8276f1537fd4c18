"""The import's calls, against a gRPC server that answers as an old release of KurrentDB does."""

from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb.transfer import SourceUnavailable
from pyesdb.transfer.kurrent.source import KurrentSource
from tests.support.kurrent.server import official

LOGIN = "authorization", f"Basic {b64encode(b'admin:a/b').decode()}"


@pytest.fixture(scope="module")
def host() -> Iterator[str]:
    official()
    grpc, messages = map(import_module, ("grpc", "kurrentdbclient.protos.v1.streams_pb2"))

    def read(request: Any, context: Any) -> Iterator[bytes]:
        stream = request.options.stream.stream_identifier.stream_name
        if LOGIN not in context.invocation_metadata():
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "Access Denied")
        if stream == b"moved":
            context.abort(grpc.StatusCode.NOT_FOUND, "Leader info available")
        event = {"id": {"string": str(uuid4())}, "stream_revision": 7, "commit_position": 9}
        position = {"no_position": {}} if stream else {"commit_position": 9}
        yield messages.ReadResp(event={"event": event, **position}).SerializeToString()

    methods = {"Read": grpc.unary_stream_rpc_method_handler(read, messages.ReadReq.FromString)}
    service = grpc.method_handlers_generic_handler("event_store.client.streams.Streams", methods)
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}?tls=false"
        server.stop(0).wait()


@pytest.mark.parametrize("scheme", ["kurrent", "KurrentDB", "esdb"])
def test_events_without_a_position_are_read_with_a_login(host: str, scheme: str) -> None:
    with closing(KurrentSource(f"{scheme}://admin:a%2Fb@{host}")) as source:
        assert (source.head(), source.stream("a").first, source.last_revision("a")) == (9, 7, 7)
        assert source.read_event_from("a", 7).prepare_position is None


@pytest.mark.parametrize(
    ("login", "error"), [("admin:a%2Fb@", SourceUnavailable), ("", pyesdb.AccessDenied)]
)
def test_a_failed_read_is_not_mistaken_for_a_deleted_stream(
    host: str, login: str, error: Any
) -> None:
    with closing(KurrentSource(f"kurrentdb://{login}{host}")) as source, pytest.raises(error):
        source.stream("moved")
