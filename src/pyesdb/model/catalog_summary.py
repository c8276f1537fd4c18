"""The catalog data that store backups omit. Each backup round records it separately."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec


class TokenDigest(msgspec.Struct, frozen=True):
    """An access token as the catalog stores it: its rights, and the digest of its secret."""

    name: str
    digest: bytes
    stores: tuple[str, ...]
    may: tuple[str, ...]
    calls_per_second: int | None = None
    expires: datetime | None = None
    outlived: tuple[str, ...] = ()
    """The ids in `stores` whose stores were removed after the secret was set."""


class CatalogSummary(msgspec.Struct, frozen=True):
    """Templates, access tokens and erasures of a database, limited to what the caller may see."""

    guarded: bool
    """True if the database has ever had an access token."""
    tokens: tuple[TokenDigest, ...] | None
    """None if the caller is not an administrator."""
    templates: dict[str, dict[str, Any]]
    """The settings of each template, by name."""
    erased: dict[str, tuple[int, ...]] = {}
    """The incarnations that were erased with `purge=True`, listed under each id that they had."""
    expired: dict[str, tuple[int, ...]] = {}
    """Likewise, the expired incarnations whose rows a worker deletes. Their backups stay."""


def has_expiry(tokens: Iterable[TokenDigest] | None) -> bool:
    """True if any token expires. Only `RestoreExpiringTokens` restores such a token."""
    return any(token.expires is not None for token in tokens or ())
