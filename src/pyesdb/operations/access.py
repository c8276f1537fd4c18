"""Access tokens of a server: add, rotate, remove, list.

They work on the directory, even while a server uses it, and on a server with the right "admin".
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, TypeVar

from pyesdb.api.sync.database import backend_of
from pyesdb.model import administration as a
from pyesdb.model.access import AccessToken, check_grant, check_token_name, digest_of, new_secret

if TYPE_CHECKING:
    import pyesdb

T = TypeVar("T")


def add_token(
    db: "pyesdb.Database",
    name: str,
    *,
    stores: Iterable[str],
    may: Iterable[str],
    calls_per_second: int | None = None,
) -> str:
    """Add an access token and return it. The token is not stored, and cannot be shown again.

    `stores`: ids or patterns ("tenant-*"). `may`: "read", "write", "manage" (includes both),
    "admin" (includes everything, for the stores "*"). Raises ConflictError for a name in use.
    """
    check_token_name(name)
    patterns, rights = check_grant(stores, may, calls_per_second)
    secret = new_secret()
    _administer(db, a.AddToken(name, digest_of(secret), patterns, rights, calls_per_second))
    return str(secret)


def rotate_token(db: "pyesdb.Database", name: str) -> str:
    """Return a new secret for a token, and end the old secret's connections. Raises NotFound."""
    check_token_name(name)
    secret = new_secret()
    _administer(db, a.RotateToken(name, digest_of(secret)))
    return str(secret)


def remove_token(db: "pyesdb.Database", name: str) -> None:
    """Remove an access token: its connections end, and the token is refused. Raises NotFound."""
    _administer(db, a.RemoveToken(check_token_name(name)))


def tokens(db: "pyesdb.Database") -> list[AccessToken]:
    """The access tokens by name, without their secrets."""
    return _administer(db, a.ListTokens())


def _administer(db: "pyesdb.Database", request: a.Request[T]) -> T:
    return backend_of(db).administer(request)
