"""Hashes of streams, types and tags, which show cheaply that a selector cannot match an event.

Invariant: if a selector matches an event, they have a hash in common. A collision costs only a
query. Clients and servers compare these hashes, so the rules below are part of the protocol.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from itertools import islice
from typing import NamedTuple
from zlib import crc32

from pyesdb.model.commands import StreamAppend
from pyesdb.model.selectors import Clause, Selector

Hashes = frozenset[int]
HASHES_MAX = 256
"""A follower or a watch with more hashes is notified of every event."""
_SEPARATOR = re.compile(r"[-_.:/]")
_SEPARATORS_MAX = 3


class NewNames(NamedTuple):
    """Includes the names of all events past `after`, up to `position`."""

    after: int
    position: int
    hashes: tuple[int, ...]
    last_id: bytes
    """The id of the event at `position`, which reveals a changed history; b"" if unknown."""


def hash_selector(selector: Selector | None) -> Hashes | None:
    """Return the hashes of a selector, or None if it can match events of any name."""
    if selector is None:
        return None
    names = map(_choose_names, selector.clauses)
    return merge_hashes(frozenset(map(_hash, choice)) or None for choice in names)


def merge_hashes(parts: Iterable[Hashes | None]) -> Hashes | None:
    """Return the union. None stands for all names, and so replaces a union that is too large."""
    merged: set[int] = set()
    for part in parts:
        merged.update(part or ())
        if part is None or len(merged) > HASHES_MAX:
            return None
    return frozenset(merged)


def _choose_names(clause: Clause) -> tuple[str, ...]:
    """Return the names of the clause's part that is probably the rarest."""
    return (
        clause.streams
        or _choose_longest(clause.tags)
        or _choose_prefix(clause.stream_patterns)
        or clause.types
        or _choose_prefix(clause.type_patterns)
    )


def _choose_prefix(patterns: Iterable[str]) -> tuple[str, ...]:
    starts = [pattern.partition("*")[0] for pattern in patterns]
    return _choose_longest(_list_prefixes(start)[-1] for start in starts)


def _choose_longest(names: Iterable[str]) -> tuple[str, ...]:
    longest = max(names, key=len, default="")
    return (longest,) if longest else ()


def hash_appends(parts: Iterable[StreamAppend]) -> set[int]:
    """Return the hashes of all events of these appends."""
    hashes: set[int] = set()
    for part in parts:
        hashes.update(_hash_with_prefixes(part.stream))
        for event_type, _, _, _, _, _, tags in part.events:
            hashes.update(_hash_type(event_type), map(_hash, tags))
    return hashes


def _hash_with_prefixes(name: str) -> tuple[int, ...]:
    return _hash(name), *map(_hash, _list_prefixes(name))


_hash_type = lru_cache(maxsize=256)(_hash_with_prefixes)


def _list_prefixes(name: str) -> list[str]:
    """Return "c", "cart-" and "cart-7-" for "cart-7-items"."""
    separators = islice(_SEPARATOR.finditer(name), _SEPARATORS_MAX)
    return [name[:1], *[name[: separator.end()] for separator in separators]]


def _hash(name: str) -> int:
    return crc32(name.encode(errors="replace"))
