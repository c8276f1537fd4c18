"""The decoding of a large body yields to other tokens."""

import json
from typing import Any
from unittest.mock import Mock

from pyesdb.server.gateway.throttling import STEP_ITEMS, run_in_steps
from pyesdb.server.http.decoding import decode_body
from pyesdb.server.http.routes.appending import StreamAppend


def test_decoding_a_large_body_yields_to_other_calls_after_each_step() -> None:
    body = json.dumps({"events": [{"type": "E"}] * (10 * STEP_ITEMS)}).encode()
    share: Any = Mock()
    found = run_in_steps(share, lambda: decode_body(StreamAppend, body))
    assert (len(found.events), share.yield_to_others.call_count) == (10 * STEP_ITEMS, 11)
    decode_body(StreamAppend, body)  # as on the event loop, which must not sleep
    assert share.yield_to_others.call_count == 11
