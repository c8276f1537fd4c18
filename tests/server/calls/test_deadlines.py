"""A call keeps its client's deadline on its way through the nodes."""

from unittest.mock import MagicMock

import pytest

from pyesdb.model.errors import ConnectionLost
from pyesdb.server.calls.call import ClientCall
from pyesdb.server.calls.forwarding import CallRouter, ForwardedCall
from pyesdb.wire import messages as m

MINUTE_S = 60


def test_a_call_that_no_other_node_has_answered_keeps_the_rest_of_its_time() -> None:
    client, begun = MagicMock(), list[ClientCall]()
    call = ClientCall(client, m.Call(1, "query", "shop", 1, 30 * MINUTE_S * 1000), MagicMock())
    call.pending = MagicMock(ForwardedCall)
    call.started_at -= 20 * MINUTE_S
    router = CallRouter(MagicMock(), client, begun.append, MagicMock())
    router._on_node_answer(call, b"", 0, ConnectionLost("No node answers."), tried=False)
    assert begun == [call]
    assert call.left_s == pytest.approx(10 * MINUTE_S, abs=MINUTE_S)
