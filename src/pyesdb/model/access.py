"""Access tokens of a server: their names, the stores that they can access, and their rights.

A token is random and cannot be guessed, so its digest needs no slow hash. The client that adds a
token generates it, and only the digest is sent and stored.
"""

import secrets
from collections.abc import Iterable
from datetime import datetime
from fnmatch import fnmatchcase
from hashlib import sha256
from typing import Literal, get_args

import msgspec

from pyesdb.model.errors import RequestError
from pyesdb.model.names import SYSTEM
from pyesdb.model.patterns import compile_lazily

Right = Literal["read", "write", "manage", "admin"]
Need = tuple[Right, str]
"""A right and the store on which it is needed. SYSTEM means the whole database."""
RIGHTS: tuple[Right, ...] = get_args(Right)
_IMPLIED_RIGHTS: dict[Right, tuple[Right, ...]] = {"manage": RIGHTS[:3], "admin": RIGHTS}
"""The rights that a right implies. "write" does not imply "read"."""

_PREFIX = "pyesdb_"
"""Tokens start with this prefix so that secret scanners can recognise a leak."""
_TOKEN = compile_lazily(rf"{_PREFIX}[A-Za-z0-9_-]{{43}}(?![A-Za-z0-9_-])")
_NO_PLACEHOLDER = r"(?!/|(?:\[?USER:PASSWORD|STORE:TOKEN|TOKEN)@[^\s@]*(?!\S))"
_DATABASE_ADDRESS = compile_lazily(
    r"((?i:(?:esdb|kurrentdb|kdb|postgres|postgresql)(?:\+\w{1,20})?):/+)"
    rf"{_NO_PLACEHOLDER}(?:(\S*@)|\S*)"
)
"""Everything up to the last @ is secret, because a mistyped address may lack its escapes. An
address without a secret matches too, so that a long text is scanned only once."""
_PASSWORD_IN_URL = compile_lazily(rf"(://){_NO_PLACEHOLDER}[^\s/:]*:[^\s/]*@")
_SECRET_SETTING = compile_lazily(
    r"(?i)(password(?:=| = )|[?&](?:\w{1,20}_)?(?:token|secret|api_?key)=)"
    r"""(?:'(?:\\.|[^'\\])*'?|"[^"]*"?|[^\s&]+)"""
)
"""Matches a password in libpq's notation, and a secret in the query of a URL."""
_NAME = compile_lazily(r"[a-z][a-z0-9_-]{0,62}\Z")
LOCAL, PEER, CLUSTER = "local", "node", "cluster-secret"
ANYBODY, UNKNOWN = "anybody", "unknown"
"""The audit names of clients without their own token. They mean the local token, another node, the
cluster secret, a server that needs no token, and an invalid or missing token."""
_PATTERN = compile_lazily(r"[a-z0-9_*?-]{1,63}\Z")
_PATTERNS_MAX = 100


class Secret(str):
    """A token as text. Its `repr` is masked, so logs and tracebacks do not show the token."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'" if self else "''"


class AccessToken(msgspec.Struct, frozen=True):
    """An access token, without its secret."""

    name: str
    stores: tuple[str, ...]
    """Patterns of store ids. `*` matches any characters, and `?` matches one."""
    may: tuple[Right, ...]
    """The token's rights. `manage` includes `read` and `write`, and `admin` includes all rights."""
    calls_per_second: int | None
    """A rate limit that all clients of the token share."""
    created: datetime
    """When the token was added, or rotated."""
    expires: datetime | None = None
    """From this time on, servers refuse the token. None if it never expires."""


def new_secret() -> Secret:
    """Generate a token from 256 random bits."""
    return Secret(_PREFIX + secrets.token_urlsafe(32))


def has_token(text: str) -> bool:
    """True if a text contains something in the format of a token."""
    return _TOKEN.search(text) is not None


def mask_secrets(text: str) -> str:
    """Mask the tokens in a text, and the secrets in its addresses. Placeholders stay."""
    # These two patterns are slow, and an overloaded server masks each of its refusals.
    if "=" in text:
        text = _SECRET_SETTING.sub(r"\1***", text)
    if "@" in text:
        text = _DATABASE_ADDRESS.sub(lambda m: f"{m[1]}***@" if m[2] else m[0], text)
    return _TOKEN.sub("***", _PASSWORD_IN_URL.sub(r"\1***@", text))


def digest_of(secret: str) -> bytes:
    """Return the digest that is stored instead of a token."""
    return sha256(secret.encode("utf-8", "replace")).digest()


def matches(store_id: str, patterns: Iterable[str]) -> bool:
    """Whether any pattern matches a store. No pattern matches the catalog."""
    return store_id != SYSTEM and any(fnmatchcase(store_id, pattern) for pattern in patterns)


def expand_rights(may: Iterable[Right]) -> frozenset[Right]:
    """Return the granted rights and the rights that they imply."""
    return frozenset(implied for right in may for implied in _IMPLIED_RIGHTS.get(right, (right,)))


def check_token_name(name: object) -> str:
    """Check the name of a token; raises RequestError."""
    if not isinstance(name, str) or not _NAME.match(name):
        raise RequestError(
            f"The name of a token must match [a-z][a-z0-9_-]{{0,62}}, not {name!r:.80}."
        )
    if name in (LOCAL, PEER, CLUSTER, ANYBODY, UNKNOWN):
        raise RequestError(
            f"{name!r} is reserved for clients without their own token: choose another name."
        )
    return name


def check_grant(
    stores: Iterable[str], may: Iterable[str], calls_per_second: int | None
) -> tuple[tuple[str, ...], tuple[Right, ...]]:
    """Check and normalize a token's store patterns and rights; raises RequestError."""
    if isinstance(stores, str) or isinstance(may, str):
        raise RequestError(
            'The arguments stores and may must be lists: stores=["tenant-*"], may=["read"]'
        )
    patterns, rights = tuple(dict.fromkeys(stores)), set(may)
    for pattern in patterns:
        if not isinstance(pattern, str) or not _PATTERN.match(pattern):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise RequestError(
                f"{pattern!r:.80} cannot match any store: use letters, digits, - and _, * for any "
                "characters, ? for one."
            )
    if unknown := rights.difference(RIGHTS):
        raise RequestError(f"Unknown right {min(map(str, unknown))!r:.80}: use {', '.join(RIGHTS)}")
    if not rights or not patterns or len(patterns) > _PATTERNS_MAX:
        raise RequestError(f"A token needs 1-{_PATTERNS_MAX} store patterns and a right.")
    if "admin" in rights and "*" not in patterns:
        raise RequestError(
            '"admin" is a right on the whole database: grant it only with the store pattern "*".'
        )
    if calls_per_second is not None and not 0 < calls_per_second <= 1_000_000:
        raise RequestError("calls_per_second must be from 1 to 1,000,000.")
    return patterns, tuple([right for right in RIGHTS if right in rights])
