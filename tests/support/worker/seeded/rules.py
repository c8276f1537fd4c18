"""The promises of a worker, as checks of the journal. Each returns the violations that it finds."""

from collections.abc import Iterator, Mapping, Sequence
from math import inf

from tests.support.worker.seeded.journal import CALLS, Record

Key = tuple[str, str, int]
"""A consumer, a store and a position."""
Streams = Mapping[tuple[str, int], str]
"""The stream of each event, by store and position."""


def key_of(record: Record) -> Key:
    return record.name, record.store, record.position


def find_unhandled(records: Sequence[Record], required: set[Key]) -> Iterator[str]:
    done = {key_of(record) for record in records if record.kind == "done"}
    for key in sorted(required - done):
        yield f"never handled: {key}"


def find_overtaking(records: Sequence[Record], streams: Streams) -> Iterator[str]:
    """A call may begin only after all earlier events of its stream were handled or deferred."""
    open_positions: dict[tuple[str, str, str], set[int]] = {}
    for name, store, position in [key_of(record) for record in records if record.kind in CALLS]:
        open_positions.setdefault((name, store, streams[store, position]), set()).add(position)
    for record in records:
        if record.kind not in CALLS and record.kind != "done":
            continue
        name, store, position = key_of(record)
        positions = open_positions[name, store, streams[store, position]]
        if record.kind in CALLS and (first := min(positions, default=inf)) < position:
            yield f"overtakes position {first} of its stream: {record}"
        if record.kind in ("done", "defer"):
            positions.discard(position)


def find_forbidden(records: Sequence[Record]) -> Iterator[str]:
    last_allowed: dict[str, int] = {}
    for record in records:
        if record.kind == "forbid":
            last_allowed[record.store] = record.position
        elif record.kind == "allow":
            del last_allowed[record.store]
        elif record.process and record.position > last_allowed.get(record.store, inf):
            yield f"the token may not read this event: {record}"


def find_repeats(records: Sequence[Record]) -> Iterator[str]:
    """A call that succeeds is the event's last, unless its round has an excuse.

    On a stalled machine any call can exceed its timeout, which is a failure, too.
    """
    started: dict[Key, Record] = {}
    excuse = ""
    for record in records:
        if record.kind == "round":
            excuse = record.note
        elif record.kind in CALLS:
            previous = started.get(key_of(record))
            if previous and not excuse and "did not return within" not in record.note:
                yield f"repeated without a kill or a failure: {previous}, then {record}"
            if record.kind == "start":
                started[key_of(record)] = record


def fed_share(records: Sequence[Record]) -> float:
    """The part of the handled events that the feed has claimed."""
    done = {key_of(record) for record in records if record.kind == "done"}
    fed = {key_of(record) for record in records if record.kind == "fed"}
    return len(done & fed) / max(1, len(done))
