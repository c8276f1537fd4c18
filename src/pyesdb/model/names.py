"""Validates the names of streams, types, tags and stores."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, cast
from uuid import UUID

from pyesdb.model import limits
from pyesdb.model.error_text import A_STR, advice
from pyesdb.model.errors import (
    InvalidConfig,
    InvalidEvent,
    InvalidStoreId,
    InvalidStreamName,
    RequestError,
)
from pyesdb.model.patterns import compile_lazily

EVENTS = "$events"
"""The reserved stream for events without a stream."""

SYSTEM = "$system"
"""The built-in store with the catalog."""

SCHEDULE_PREFIX = "$schedule:"
"""Begins the name of each stream that holds the ticks of a schedule; see `model.ticks`."""

_FORBIDDEN = compile_lazily("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
_STORE_ID = re.compile(r"[a-z][a-z0-9_-]{0,62}\Z")
_DEVICES = frozenset(
    ["con", "prn", "aux", "nul"] + [f"{port}{n}" for port in ("com", "lpt") for n in range(10)]
)


def _find_name_problem(name: object, bytes_max: int) -> str | None:
    if not isinstance(name, str):
        return f"must be a str, not {type(name).__name__}"
    if not name:
        return "must not be empty"
    if not name.isprintable() and (match := _FORBIDDEN.search(name)):
        return f"must not contain control characters or surrogates (found {match.group()!r})"
    if len(name) > bytes_max or len(name.encode()) > bytes_max:
        return f"must be at most {bytes_max} bytes of UTF-8 (it has {len(name.encode())})"
    return None


@lru_cache(maxsize=65536)
def check_stream_str(name: str) -> str:
    """Like `check_stream`, for a plain str. Valid names are cached."""
    if problem := _find_name_problem(name, limits.STREAM_NAME_BYTES_MAX):
        raise InvalidStreamName(f"Stream name {name!r:.80} {problem}")
    return name


def check_stream(name: object) -> str:
    """Check a stream name for reading; raises InvalidStreamName."""
    if type(name) is not str:
        if not isinstance(name, str):
            raise InvalidStreamName("Stream name must be " + A_STR + f", not {type(name).__name__}")
        name = str(name)
    return check_stream_str(name)


def check_target(name: object) -> str:
    """Check a stream name for writing: it must not start with `$`. Raises InvalidStreamName."""
    name = check_stream(name)
    if name[0] == "$":
        text = f"Stream names that start with $ are reserved: {name!r}"
        hint = advice(": use stream=None for events without a stream", "without_stream")
        raise InvalidStreamName(text + hint if name == EVENTS else text)
    return name


@lru_cache(maxsize=8192)
def _check_type(name: str) -> str:
    if problem := _find_name_problem(name, limits.TYPE_BYTES_MAX):
        raise InvalidEvent(f"Event type {name!r:.80} {problem}")
    return str.__str__(name)  # a subclass, such as numpy's, cannot be encoded


def check_retention_target(stream: object) -> str:
    """Check that users may set this stream's retention. Only user streams and `EVENTS` qualify."""
    return EVENTS if stream == EVENTS else check_target(stream)


def check_type(name: object) -> str:
    """Check an event type; raises InvalidEvent."""
    if not isinstance(name, str):
        raise InvalidEvent("Event type must be " + A_STR + f", not {type(name).__name__}.")
    return _check_type(name)


@lru_cache(maxsize=65536)
def _check_tag(name: str) -> str:
    if problem := _find_name_problem(name, limits.TAG_BYTES_MAX):
        raise InvalidEvent(f"Tag {name!r:.80} {problem}")
    return str.__str__(name)


def check_tags(tags: object) -> tuple[str, ...]:
    """Check tags, and return them in order without duplicates; raises InvalidEvent."""
    if isinstance(tags, (str, bytes)):
        raise InvalidEvent(
            f"tags must be an iterable of strings, not a single string: use tags=[{tags!r:.60}]"
        )
    if (
        type(tags) not in (list, tuple)
        and isinstance(tags, Mapping)
        and any(value is not None for value in cast("Mapping[str, object]", tags).values())
    ):
        raise InvalidEvent(
            "tags must be a list of strings, not a mapping, whose values would be lost. Write "
            '["customer:42"] instead of {"customer": 42}, or pass list(tags) for only the keys.'
        )
    try:
        unique = tuple(dict.fromkeys(cast("Iterable[Any]", tags)))
    except TypeError:
        raise InvalidEvent(f"tags must be strings, not {tags!r:.60}.") from None
    if len(unique) > limits.TAGS_MAX:
        raise InvalidEvent(f"An event may have at most {limits.TAGS_MAX} tags, not {len(unique)}.")
    for tag in unique:
        if not isinstance(tag, str):
            raise InvalidEvent(f"tags must be strings, not {type(tag).__name__}.")
    return tuple(map(_check_tag, unique))


def check_label(name: object, what: str) -> str:
    """Check a source or other label of 1-512 bytes; raises RequestError."""
    if problem := _find_name_problem(name, limits.SOURCE_BYTES_MAX):
        raise RequestError(f"{what} {name!r:.80} {problem}")
    return str(name)


def check_store_id(store_id: object) -> str:
    """Check a store id. Raises InvalidStoreId, which suggests the nearest valid id."""
    if not isinstance(store_id, str):
        hint = f" Add a prefix: 'tenant-{store_id}'." if isinstance(store_id, UUID) else ""
        raise InvalidStoreId(f"A store id must be a str, not {type(store_id).__name__}.{hint}")
    if store_id.startswith("$"):
        raise InvalidStoreId(f"Store ids that start with $ are reserved: {store_id!r:.80}")
    if _STORE_ID.match(store_id) and store_id not in _DEVICES:
        return str.__str__(store_id)
    if re.fullmatch(r"(?:[0-9a-fA-F]-?){32}", store_id):
        raise InvalidStoreId(
            f"Store id {store_id!r} is a UUID, but an id must be in lower case and begin with a "
            f"letter. Give all your UUIDs a prefix: 'tenant-{store_id.lower()}'."
        )
    raise InvalidStoreId(
        f"Store id {store_id!r:.80} must match [a-z][a-z0-9_-]{{0,62}} and must not be a device "
        f"name; the nearest valid id is {suggest_store_id(store_id)!r}."
    )


def is_store_id_prefix(text: str) -> bool:
    """Whether a store id can begin with this text."""
    return not text or bool(_STORE_ID.match(text))


def check_template_name(name: object) -> str:
    """Check that a template's name follows the rules for store ids; raises InvalidConfig."""
    try:
        return check_store_id(name)
    except RequestError as error:
        raise InvalidConfig(f"Template {name!r:.80}: {error}") from None


def suggest_store_id(text: str) -> str:
    """Return the valid store id that is most similar to `text`."""
    text = re.sub(r"[^a-z0-9_-]+", "-", text[:200].lower()).strip("-_")
    if not text or not text[0].isalpha():
        text = f"s-{text}".rstrip("-")
    return f"{text}-store" if text in _DEVICES else text[:63]
