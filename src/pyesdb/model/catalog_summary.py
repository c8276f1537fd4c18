"""The catalog data that store backups omit. Each backup round records it separately."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec


class TokenDigest(msgspec.Struct, frozen=True):
    """An access token as the catalog has it: its rights, and the digest of its secret."""

    name: str
    digest: bytes
    stores: tuple[str, ...]
    may: tuple[str, ...]
    calls_per_second: int | None = None
    expires: datetime | None = None


class CatalogSummary(msgspec.Struct, frozen=True):
    """Templates, access tokens and erasures of a database, as far as the caller may know them."""

    guarded: bool
    """True if the database has ever had an access token."""
    tokens: tuple[TokenDigest, ...] | None
    """None if the caller is not an administrator."""
    templates: dict[str, dict[str, Any]]
    """The settings of each template, by name."""
    erased: dict[str, tuple[int, ...]] = {}
    """The incarnations that were erased with `purge=True`, under each id that they have had."""


def has_expiry(tokens: Iterable[TokenDigest] | None) -> bool:
    """True if an earlier release must not get these tokens, because it would ignore an expiry."""
    return any(token.expires is not None for token in tokens or ())
