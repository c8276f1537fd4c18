"""Refusals in one form: a code and fields. `model.refusals` has their texts."""

from typing import Any

from pyesdb.model.outcomes import Refused


def refuse(code: str, **fields: Any) -> Refused:
    """A refusal; `code` is the code of an error in model.errors."""
    return Refused(code, fields)


def wrong_version(stream: str, expected: int, actual: int) -> Refused:
    """The stream is not at the expected version."""
    return refuse("wrong_expected_version", stream=stream, expected=expected, actual=actual)


def not_found(stream: str) -> Refused:
    """The stream never existed."""
    return refuse("stream_not_found", stream=stream)


def stream_deleted(stream: str) -> Refused:
    """The stream was deleted."""
    return refuse("stream_deleted", stream=stream)


def stream_tombstoned(stream: str) -> Refused:
    """The stream was tombstoned."""
    return refuse("stream_tombstoned", stream=stream)


def over_limit(setting: str, limit: int, value: int) -> Refused:
    """A value exceeds the limit that `setting` names."""
    return refuse("limit_exceeded", limit=limit, value=value, setting=setting)
