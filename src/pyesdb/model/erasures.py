"""Describes erased people, and the times of a store's last erasures. Neither contains a name."""

from collections.abc import Iterable, Mapping
from hashlib import blake2b

import msgspec

from pyesdb.model.selectors import Selector

ERASURES_SINCE = 7
"""The first machine version that records erasures."""
FROZEN_ERASURES_SINCE = 8
"""The first machine version in which a frozen store accepts the erasure of a person."""
RECORDABLE = "is_recordable"
"""A field of a dry run's `NotFound`: the erasure should still run, for the sake of backups."""
ANY_TYPE = b""
"""Instead of a type's digest: the entry concerns every type."""
NOT_FOUND = b""
"""Among a record's streams: the person was not found. Earlier releases would refuse a new field."""


class PersonRule(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Where the events of a type have a person's id, and the new values of the personal fields."""

    type: str
    path: str
    replacements: dict[str, bytes]
    version: int = 0
    """The rule concerns only the events with this `schema_version`. 0: all events of the type."""


class PersonRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The digests of a person's id and stream names, and the rules that find their events."""

    person: bytes
    streams: tuple[bytes, ...]
    rules: tuple[PersonRule, ...]


class ErasureTimes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When events were last erased (microseconds), or 0. The times never decrease."""

    changed: int = 0
    """A redaction, the removal of a person's streams, or a restore that has undone erasures."""
    archived: int = 0
    """The removal of other erased streams, which may have been archived on purpose."""

    def is_after(self, other: ErasureTimes) -> bool:
        """Whether an erasure of either kind is later than the other's."""
        return self.changed > other.changed or self.archived > other.archived


def digest_name(name: str | int) -> bytes:
    """Hash a person's id or a stream's name. The number 7 and the text "7" are the same id."""
    return blake2b(str(name).encode(errors="replace"), digest_size=16).digest()


def digest_type(type_: str) -> bytes:
    """Hash a type's name, because a scavenge erases the names of unused types."""
    return blake2b(type_.encode(), digest_size=8).digest()


def describe_person(
    person: str | int, streams: Iterable[str], rules: Iterable[PersonRule], *, is_found: bool = True
) -> PersonRecord:
    """Build a person's record."""
    stream_digests = sorted(set(map(digest_name, streams)))
    if not is_found:
        stream_digests.append(NOT_FOUND)
    return PersonRecord(digest_name(person), tuple(stream_digests), tuple(rules))


def digest_selected_types(selector: Selector | None) -> set[bytes] | None:
    """Return `ANY_TYPE` and the digests of a selector's types. None: it selects any type."""
    if selector is None or any(clause.types is None for clause in selector.clauses):
        return None
    digests = {digest_type(type_) for clause in selector.clauses for type_ in clause.types or ()}
    return digests | {ANY_TYPE}


def find_last_erasure(by_type: Mapping[bytes, ErasureTimes] | None) -> int:
    """Return the time of a store's last erasure of any kind, or 0. Each erasure increases it."""
    return max(msgspec.structs.astuple(find_erasure_times(by_type or {}, None)))


def find_erasure_times(
    by_type: Mapping[bytes, ErasureTimes], selector: Selector | None
) -> ErasureTimes:
    """Return the times of the last erasures that may concern a selected event."""
    if not by_type:
        return ErasureTimes()
    digests = digest_selected_types(selector) or by_type
    times = [by_type.get(digest, ErasureTimes()) for digest in digests]
    return ErasureTimes(max(time.changed for time in times), max(time.archived for time in times))
