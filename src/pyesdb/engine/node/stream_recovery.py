"""Recovers a deleted or truncated stream, and records the recovery in the audit.

The audit outlives an erasure, so its entry refers to the stream by the position of its last event.
"""

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from pyesdb.engine.node.catalog.catalog import append_to_catalog
from pyesdb.engine.node.node import Node
from pyesdb.engine.store.reading.answers import stream_info
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.calls import administration as a
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.commands import RecoverStream, SetStreamMetadata, with_digest
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.errors import ConflictError, NotFound, PyesdbError
from pyesdb.model.formats.encoding import decode_exactly, encode
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.names import check_retention_target
from pyesdb.model.results import RecoveryResult, stored_metadata
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import store_logger as logger

RECOVERED = "StreamRecovered"
_TRUNCATE_BEFORE = "$tb"


def recover_stream(node: Node, runtime: StoreRuntime, job: a.RecoverStream) -> RecoveryResult:
    """Undo the last deletion, truncation or expiry of a stream."""
    stream, timeout_s = check_retention_target(job.stream), runtime.config.timeout
    node.system.catch_up(timeout_s)  # fail now if the audit cannot be written
    command = replace(with_digest(RecoverStream, job.command_id, stream), now=now_us())
    outcome = runtime.submit(command, timeout_s)
    assert isinstance(outcome, Done)
    last_position, *numbers = outcome.value
    result = RecoveryResult(stream, *numbers)
    data = {"incarnation": runtime.incarnation, "events": result.events}
    if last_position > 0:
        data["last_event"] = last_position
    try:
        append_to_catalog(node.system, ACTION_PREFIX + runtime.store_id, ANY, RECOVERED, data)
    except PyesdbError as error:  # the stream is recovered, so the caller must get the result
        logger.warning("The audit may lack %s in %s: %s", RECOVERED, runtime.store_id, error)
    with suppress(ConflictError, NotFound):  # a later change of the stream wins
        _drop_truncation_mark(runtime, stream)
    return result


def _drop_truncation_mark(runtime: StoreRuntime, stream: str) -> None:
    """Drop KurrentDB's `$tb`. A client that edits the metadata would truncate the stream again."""
    info = runtime.ask(partial(stream_info, stream=stream))
    before = info.custom.get(_TRUNCATE_BEFORE)
    if isinstance(before, int) and before > info.first_version:
        custom = decode_exactly(stored_metadata(info), "custom")
        del custom[_TRUNCATE_BEFORE]
        changes: dict[str, int | bytes | None] = {
            "custom": encode(custom, "custom") if custom else None
        }
        command = with_digest(
            SetStreamMetadata, uuid7_bytes(), stream, changes, revision=info.revision
        )
        runtime.submit(command, runtime.config.timeout)
