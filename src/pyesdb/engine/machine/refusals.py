"""Builds refusals, each with a code and fields. `model.refusals` has their messages."""

from pyesdb.model.calls.outcomes import Refused


def refuse(code: str, **fields: object) -> Refused:
    """Build a refusal. `code` identifies an error in `model.errors`."""
    return Refused(code, fields)


def wrong_version(stream: str, expected: int, actual: int) -> Refused:
    """Build the refusal for a stream that is not at the expected version."""
    return refuse("wrong_expected_version", stream=stream, expected=expected, actual=actual)


def not_found(stream: str) -> Refused:
    """Build the refusal for a stream that never existed."""
    return refuse("stream_not_found", stream=stream)


def stream_deleted(stream: str) -> Refused:
    """Build the refusal for a deleted stream."""
    return refuse("stream_deleted", stream=stream)


def stream_tombstoned(stream: str) -> Refused:
    """Build the refusal for a tombstoned stream."""
    return refuse("stream_tombstoned", stream=stream)


def over_limit(setting: str, limit: int, value: int) -> Refused:
    """Build the refusal for a value that exceeds the limit `setting`."""
    return refuse("limit_exceeded", limit=limit, value=value, setting=setting)
