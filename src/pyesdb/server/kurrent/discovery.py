"""The methods that clients call at startup: gossip, server features and projections."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import urlsplit
from uuid import uuid4

from pyesdb.runtime.telemetry import clock
from pyesdb.server.access.tokens import uses_tls
from pyesdb.server.health import HealthMonitor
from pyesdb.server.kurrent import messages as m
from pyesdb.server.kurrent.call import Call
from pyesdb.server.kurrent.request import GrpcRequest
from pyesdb.server.kurrent.status import Code, Failure

VERSION = "26.1.0"
"""The release of KurrentDB whose protocol is served. Node's client checks the value."""
_HEALTH_S = 0.5
"""Timeout for the health check, as clients give up quickly. A slow server counts as healthy."""
_LEADER = 8
_MEMBER_ID = uuid4().bytes
_BUILT_IN_PROJECTIONS = "$by_category", "$by_event_type"
_METHOD_FEATURES = {
    "event_store.client.streams.streams/read": ("position", "events"),
    "event_store.client.streams.streams/batchappend": ("deadline_duration",),
}


async def answer_gossip(call: Call, health: HealthMonitor) -> None:
    """Report this node as the only member and the leader, at the address the client used.

    A node that is not ready fails the call, so that the client tries its next address.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_HEALTH_S):
            if problem := await health.problem():
                call.connection.go_away()
                raise Failure(Code.UNAVAILABLE, f"Not ready: {problem}. Use another node.")
    try:
        address = urlsplit("//" + call.headers.get(b":authority", b"").decode("ascii"))
        host, port = address.hostname or "", address.port
    except ValueError:
        host = port = None
    if not host:
        raise Failure(Code.INVALID_ARGUMENT, "The header :authority or host is not an address.")
    scheme = call.headers.get(b":scheme", b"https").decode("latin-1")
    high, low = (int.from_bytes(_MEMBER_ID[offset : offset + 8], signed=True) for offset in (0, 8))
    member = m.GossipMember(
        id={"halves": {"high": high, "low": low}},
        ticks=10 * clock.now_us(),
        state=_LEADER,
        is_alive=True,
        endpoint={
            "host": f"[{host}]" if ":" in host else host,  # clients append the port to this
            "port": port or (443 if uses_tls(call.headers, scheme) else 80),
        },
    )
    await call.send(m.Gossip(members=[member]).SerializeToString())


def encode_features(paths: Iterable[str]) -> bytes:
    """Return the response that lists the methods with these paths."""
    methods: list[m.SupportedMethod] = []
    for path in paths:
        _, service, method = path.lower().split("/")
        features = _METHOD_FEATURES.get(f"{service}/{method}", ())
        if service.endswith("persistentsubscriptions"):
            features = "stream", "all"
        methods.append(m.SupportedMethod(method=method, service=service, features=features))
    return m.Features(methods=methods, version=VERSION).SerializeToString()


async def enable_projection(request: GrpcRequest) -> None:
    """Accept the two projections that applications enable for `$ce-` and `$et-`."""
    name = (await request.receive(m.EnableProjectionRequest)).projection.text
    if name not in _BUILT_IN_PROJECTIONS:
        text = "PyESDB runs no JavaScript projections. $ce- and $et- streams are always available."
        raise Failure(Code.UNIMPLEMENTED, text)
    await request.send(m.Flag())
