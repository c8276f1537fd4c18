"""Converts the arguments of sync and async `redact` into a job, and checks the new values."""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, cast

from msgspec.structs import replace

from pyesdb.model import limits, redaction
from pyesdb.model.calls.administration import Redaction
from pyesdb.model.checks import check_bool
from pyesdb.model.errors import InvalidEvent, RequestError
from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.model.formats.encoding import encode, encode_data
from pyesdb.model.redaction import DATA, METADATA, Replacements
from pyesdb.model.selectors import Selector


def build_redaction_job(
    target: object,
    data: object,
    metadata: object,
    whole_data: object,
    reason: str,
    *,
    keep_snapshots: object,
    dry_run: object,
) -> Redaction:
    """Validate the arguments and build the redaction job. Raises RequestError."""
    replacements = _encode_values(DATA, data) | _encode_values(METADATA, metadata)
    if whole_data is not None:
        replacements[DATA] = encode_data(whole_data, None, "The new data")[0]
    flags = check_bool(keep_snapshots, "keep_snapshots"), check_bool(dry_run, "dry_run")
    job = Redaction(_to_target(target), replacements, reason, *flags)
    job.check()
    return job


def plan_reads(job: Redaction) -> list[dict[str, Any]]:
    """Return the arguments of the `read_all` calls that cover the job's events."""
    if isinstance(job.target, Selector):
        return [{"select": job.target}]
    return [{"after": at - 1, "as_of": at, "system": True} for at in sorted(set(job.target))]


def check_still_readable(event: RecordedEvent, job: Redaction) -> None:
    """Raise InvalidEvent if the redaction would make a readable event invalid for its class."""
    result = redaction.redact(event.data, raw_metadata(event), job.replacements)
    if result is None:
        return
    error = _read_error(replace(event, data=result.data, _metadata=result.metadata))
    if error is not None and _read_error(event) is None:
        cause = error.__cause__ or error
        raise InvalidEvent(
            f"After this redaction, the class of {event.type!r} could not read the event at "
            f"position {event.position:,} ({cause}). Nothing was changed. Choose values that the "
            "class accepts, or change the class first.",
            type=event.type,
            position=event.position,
        ) from cause


def _read_error(event: RecordedEvent) -> InvalidEvent | None:
    try:
        _ = event.body
    except InvalidEvent as error:
        return error
    return None


def _to_target(target: object) -> Selector | tuple[int, ...]:
    if isinstance(target, Selector):
        return target
    if isinstance(target, int):
        return (target,)
    if isinstance(target, (str, bytes, bytearray, Mapping)) or not isinstance(target, Iterable):
        raise RequestError(
            "A redaction takes a selector or positions. For a stream, use select.stream('order-1')."
        )
    return tuple(islice(cast("Iterable[int]", target), limits.CONTROL_CALL_BYTES_MAX))


def _encode_values(part: str, values: object) -> Replacements:
    if values is None:
        return {}
    pairs = cast("Mapping[object, object]", values)
    if not isinstance(values, Mapping) or not all(isinstance(path, str) for path in pairs):
        raise RequestError(
            f"The argument {part} must map paths to new values, as in {{'customer.email': '***'}}."
        )
    # Strip raw values, or their whitespace would make a repeated redaction count as a change.
    return {f"{part}.{path}": encode(value, "A new value").strip() for path, value in pairs.items()}
