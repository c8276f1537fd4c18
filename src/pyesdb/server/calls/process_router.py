"""Decides which process of a server answers a call, and forwards the call there.

The owner of a store answers its calls, and process 0 answers the requests. Forwarding works as
between the nodes of a cluster (`forwarding`).

Invariant: one process counts a call. That is the answering process for a command, a query or a job,
because only it decodes the call, and otherwise the client's process.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from pyesdb.client.connection import RemoteConnection
from pyesdb.client.store import RemoteStore
from pyesdb.model.calls import administration as a
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.server.calls.call import DECODED_KINDS, ClientCall, ClientState
from pyesdb.server.calls.forwarding import (
    CONNECT_S,
    ForwardedCall,
    Forwarder,
    PeerTracker,
    to_remote_store,
)
from pyesdb.server.calls.merged_feed import ProcessFeed
from pyesdb.server.calls.siblings import Siblings
from pyesdb.wire import messages as m


class ProcessRouter:
    """Routes the calls of one client. `watch` starts a watch on a store of another process."""

    def __init__(
        self,
        siblings: Siblings,
        client: ClientState,
        watch: Callable[[ClientCall, RemoteStore], None],
    ) -> None:
        self._siblings, self._client, self._watch = siblings, client, watch
        identity = client.identity._replace(calls_per_second=None)  # this process applies the limit
        self.forwarder = Forwarder(PeerTracker(lambda _: ()), identity)
        self._feed = ProcessFeed(siblings, client, self._connect)
        self._used_processes: set[int] = set()

    def try_forward(self, call: ClientCall) -> bool:
        """Forward a call on a store of another process. Returns False for any other call."""
        message = call.message
        if message.kind == "request" or message.store == m.ALL_STORES:
            return False
        if (owner := self._siblings.find_owner(message.store)) == self._siblings.own:
            return False
        self._send(call, owner)
        return True

    def try_request(self, call: ClientCall, request: a.Request[object]) -> bool:
        """From any thread: take over a request that needs other processes. True if taken."""
        if isinstance(request, (a.Pull, a.ChangedStores)):
            self._client.post(call.attempt, self._feed.start, request)
        elif self._siblings.own and not isinstance(request, a.DescribeStore):
            self._client.post(call.attempt, self._send, 0)
        else:
            return False
        return True

    def _count_connection(self, number: int) -> None:
        """Count the connection to a process in the token's share, because it needs a descriptor."""
        if number not in self._used_processes:
            self._client.shared.shares.join(self._client.identity)
            self._used_processes.add(number)

    async def _connect(self, call: ClientCall, number: int) -> RemoteConnection:
        """Wait for a busy process as long as the call may, because no other one can answer."""
        self._count_connection(number)
        address = self._siblings.table.addresses[number]
        while True:
            try:
                return await asyncio.shield(self.forwarder.get_connection(address))
            except (OSError, PyesdbError) as error:
                if not isinstance(error, TimeoutError) or call.left_s < CONNECT_S:
                    raise _silent_error(number) from None

    def _send(self, call: ClientCall, number: int) -> None:
        self._count_connection(number)
        message = call.message
        call.pending = forwarded = ForwardedCall(
            self.forwarder,
            [self._siblings.table.addresses[number]],
            replace(message, kind="find", body=b"") if message.kind == "watch" else message,
            max(0.001, call.left_s),
            partial(call.attempt, partial(self._on_answer, number)),
            call.report_progress,
            patient=True,
        )
        forwarded.start(None, lambda: call.reply.is_slow)

    def _on_answer(
        self, number: int, call: ClientCall, value: bytes, applied: int, error: PyesdbError | None
    ) -> None:
        forwarded, call.pending = call.pending, None
        if not isinstance(forwarded, ForwardedCall):
            return
        if (connection := forwarded.connection) is None:
            call.refuse(_silent_error(number))
            return
        call.is_counted &= call.message.kind not in DECODED_KINDS
        if error is not None:
            call.refuse(error)
        elif call.message.kind == "watch":
            self._watch(call, to_remote_store(connection, call.message.store, value))
        else:
            self._client.post(call.finish, value, applied)

    def close(self) -> None:
        """Close the connections, because the client has disconnected."""
        self._feed.close()
        self.forwarder.close()
        for _ in self._used_processes:
            self._client.shared.shares.leave(self._client.share)


def _silent_error(number: int) -> Unavailable:
    return Unavailable(
        f"Process {number} of the server has not answered in time. Nothing was stored. Try again."
    )
