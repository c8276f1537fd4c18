"""Detects mapping keys that collide in JSON, such as 1 and "1".

A reader keeps only one of their values. This runs for every event, and nearly all have only strings
as keys, so that case is recognised without a loop in Python.
"""

import json
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any, cast

import msgspec

from pyesdb.model.formats.pydantic_models import dump_json, field_values, is_model


def check_keys(value: Any) -> None:
    """Raise ValueError if two keys of one mapping in a value become the same text."""
    try:
        _encode_with_string_keys(value)
    except (TypeError, ValueError, OverflowError, RecursionError):
        json.loads(_encode_unmerged(value), object_pairs_hook=_refuse_repeated, parse_int=str)


def _refuse_repeated(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(
            f"two keys of one mapping become the text {name!r:.60} in JSON, so one value would be "
            "lost. Use keys of one type"
        )


def _members(value: object) -> object:
    if isinstance(value, Mapping):
        return dict(cast("Mapping[Any, Any]", value))
    if isinstance(value, deque):  # pydantic encodes it, msgspec does not
        return list(cast("deque[Any]", value))
    return field_values(value) if is_model(value.__class__) else None


def _unmerged_hook(value: object) -> object:
    return msgspec.Raw(dump_json(value)) if is_model(value.__class__) else _members(value)


_encode_with_string_keys = msgspec.msgpack.Encoder(enc_hook=_members, order="deterministic").encode
"""Sorts keys, and so raises TypeError for a non-string key. Faster than encoding JSON."""
_encode_unmerged = msgspec.json.Encoder(enc_hook=_unmerged_hook).encode
"""Writes every pair of a mapping, even where pydantic's `model_dump` keeps only the last."""
