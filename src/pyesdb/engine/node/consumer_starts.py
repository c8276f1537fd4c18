"""Records the first start of each consumer, in the metadata of one empty stream of `$system`.

A store cannot know whether its subscription is missing because the consumer is new, or because the
worker is late. Only a new consumer may leave out hidden events. So a record never changes.
"""

from contextlib import suppress

import msgspec

from pyesdb.engine.node.node import Node
from pyesdb.engine.node.projection_records import write_custom
from pyesdb.engine.store.reading.answers import stream_info
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.calls.administration import FirstStart, RecordConsumers
from pyesdb.model.commands import FIRST_STARTS_SINCE, digest_of
from pyesdb.model.errors import StreamNotFound, WrongExpectedRevision
from pyesdb.runtime.telemetry.clock import now_us

STREAM = "$consumers"
RECORDS_MAX = 20_000
"""These take about 1 MiB. A further consumer has no record, and so gets all hidden events."""


def record_consumers(node: Node, request: RecordConsumers) -> dict[str, FirstStart]:
    """Answer `RecordConsumers`. Only a new record needs the catalog's leader."""

    def to_key(name: str) -> str:  # a digest, because a prefix may be the id of a purged store
        return digest_of((name, request.prefix, sorted(request.tags))).hex()

    keys = {name: to_key(name) for name in request.consumers}
    records, _ = _read_records(node)
    may_record = request.writable != () and len(records) < RECORDS_MAX
    while may_record and not records.keys() >= set(keys.values()):
        node.system.catch_up(node.system.config.timeout)
        records, revision = _read_records(node)
        now = FirstStart(node.system.ask(head), now_us())
        for name, replaces in request.consumers.items():
            previous = [records[key] for key in map(to_key, replaces) if key in records]
            records.setdefault(keys[name], min(previous, default=now))
        with suppress(WrongExpectedRevision):  # another worker was faster
            write_custom(node, STREAM, msgspec.json.encode(records), revision)
        records, _ = _read_records(node)
    if node.system.applier.next_machine_version < FIRST_STARTS_SINCE:
        return {}
    return {name: records[key] for name, key in keys.items() if key in records}


def _read_records(node: Node) -> tuple[dict[str, FirstStart], int]:
    try:
        info = node.system.ask(lambda reader: stream_info(reader, STREAM))
    except StreamNotFound:
        return {}, 0
    return msgspec.convert(dict(info.custom), dict[str, FirstStart]), info.revision
