"""Changes the catalog's records of logs, and blocks until the catalog has answered."""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from queue import Empty, SimpleQueue

from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.node.cluster.log_records import LogRecords
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.model.limits import POSITION_MAX

_ANSWER_S = 30.0
"""Timeout for the catalog's reply. It is longer than a leader election takes."""


def retire_streams(records: LogRecords, keys: Collection[str]) -> None:
    """Remove shared streams from the catalog's list. Raises PyesdbError if one may remain."""
    answers: SimpleQueue[bool | PyesdbError] = SimpleQueue()
    while any(key in keys for key in records.listed.streams):
        records.retire(keys, answers.put)
        try:
            answer = answers.get(timeout=_ANSWER_S)
        except Empty:
            raise Unavailable("The catalog's log does not answer. Try again.") from None
        if isinstance(answer, PyesdbError):
            raise answer


def write_records(
    records: LogRecords, changes: Mapping[int, LogRecord], until: int = POSITION_MAX
) -> list[int]:
    """Write log records concurrently, and return the incarnations whose write was confirmed.

    See `LogRecords.write`. One catalog entry can hold many records.
    """
    answers: SimpleQueue[tuple[int, bool | PyesdbError]] = SimpleQueue()

    def send(incarnation: int, record: LogRecord) -> None:
        records.write(incarnation, record, lambda answer: answers.put((incarnation, answer)), until)

    for change in changes.items():
        send(*change)
    written, deadline = list[int](), time.monotonic() + _ANSWER_S
    with suppress(Empty):
        for _ in changes:
            incarnation, answer = answers.get(timeout=max(0.0, deadline - time.monotonic()))
            if answer is True:
                written.append(incarnation)
    return written
