"""Audits erasures, so that a restore knows of them even if their records were lost with a file."""

from collections.abc import Collection

from pyesdb.engine.machine.erasures import read_last_time
from pyesdb.engine.node.catalog.catalog import append_to_catalog
from pyesdb.engine.node.catalog.streams import read_events
from pyesdb.engine.node.context import Context
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.errors import PyesdbError
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.log import store_logger as logger

PERSON_ERASURE_STARTED = "PersonErasureStarted"
PERSON_ERASED = "PersonErased"
STREAMS_ERASED = "StreamsErased"
RECORDED = "recorded"
"""The field with the time of the store's newest record. An erasure before format 7 lacks it."""


def audit_erasure(node: Context, runtime: StoreRuntime, kind: str, **fields: object) -> None:
    """Audit an erasure, after its last record. The fields must contain no name and no value."""
    recorded = runtime.peek(lambda reader: read_last_time(reader.all))
    data = {"incarnation": runtime.incarnation, **fields, RECORDED: recorded}
    append_to_catalog(node.system, ACTION_PREFIX + runtime.store_id, ANY, kind, data)


def audit_tombstone(node: Context, runtime: StoreRuntime) -> None:
    """Audit a committed tombstone. It raises no error, because a repetition would be refused.

    After a failure or a crash, `complete_audit` adds the entry.
    """
    try:
        audit_erasure(node, runtime, STREAMS_ERASED, streams=1)
    except PyesdbError as error:
        logger.info("A scavenge will audit the tombstone in store %s: %s", runtime.store_id, error)


def complete_audit(node: Context, runtime: StoreRuntime) -> None:
    """Audit a store's last erasure if the audit lacks it. A scavenge must not succeed without."""
    last_time = runtime.peek(lambda reader: read_last_time(reader.all))
    record = node.catalog.get(runtime.store_id)
    if record is None or last_time <= record.created:  # a restore has copied the earlier records
        return
    if last_time > read_last_audited(node, runtime.store_id, [runtime.incarnation]):
        audit_erasure(node, runtime, STREAMS_ERASED)


def read_last_audited(node: Context, store_id: str, incarnations: Collection[int]) -> int:
    """Return the time of the last erasure in any of an id's incarnations, even an expired one."""
    for event in read_events(node.system, ACTION_PREFIX + store_id):
        data = event.json()
        if data.get(RECORDED) and data["incarnation"] in incarnations:
            return data[RECORDED]
    return 0
