"""One call for each argument that needs machine version 3. The stream "kept" has metadata."""

from collections.abc import Callable
from typing import Any

from pyesdb import Append, NewEvent, select

NEWER_CALLS: list[Callable[[Any], object]] = [
    lambda store: store.set_stream_metadata("kept", expected_revision=1),
    lambda store: store.set_stream_metadata("kept", before_version=0),
    lambda store: store.set_stream_metadata("unused", max_count=1, missing_ok=True),
    lambda store: store.tombstone_stream("blocked", missing_ok=True),
    lambda store: store.append_many([Append("a", NewEvent("E")), Append("a", NewEvent("E"))]),
    lambda store: store.append_many([Append("b", NewEvent("E"), first_version=7)]),
    lambda store: store.save_subscription("only", select.everything, exclusive=True),
    lambda store: store.save_subscription("custom", select.everything, custom={"a": 1}),
    lambda store: store.update_subscription("only", custom=None),
]
