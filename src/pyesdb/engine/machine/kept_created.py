"""Checks the times of an append that brings its own `created`. Since machine version 6."""

from collections.abc import Sequence

from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Refused
from pyesdb.model.commands import StreamAppend

_AHEAD_MAX_US = 300_000_000
"""A time that is at most this far ahead of the log's clock becomes the entry's time."""


def check_created(tx: Tx, parts: Sequence[StreamAppend], times: Sequence[int]) -> Refused | None:
    """Refuse a time that decreases, is in the future, or is older than its stream's max_age."""
    tx.flush()
    rows = tx.all("created_at", tx.state.position)
    previous = rows[0][1] if rows else 0
    for part, time in zip(parts, times, strict=True):
        if time < previous:
            return refuse("request_error", rule="order", time=time, bound=previous)
        if time > tx.now + _AHEAD_MAX_US:
            return refuse("request_error", rule="future", time=time, bound=tx.now)
        stream = tx.stream(part.stream)
        age = tx.settings.max_age if stream is None or stream.max_age is None else stream.max_age
        if age is not None and time < tx.now - age:
            return refuse("request_error", rule="max_age", time=time, bound=tx.now - age)
        previous = time
    return None
