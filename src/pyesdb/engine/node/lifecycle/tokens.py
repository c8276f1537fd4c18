"""Access tokens: add, rotate, remove, list. Repeating a request is safe."""

from collections.abc import Callable
from typing import Any

from pyesdb.engine.node.catalog import tokens as t
from pyesdb.engine.node.catalog.catalog import append_change
from pyesdb.engine.node.lifecycle.handlers import Handler
from pyesdb.engine.node.node import Node
from pyesdb.model import administration as a
from pyesdb.model.access import AccessToken, check_grant, check_token_name
from pyesdb.model.catalog_summary import TokenDigest
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import ConflictError, NotFound, RequestError

_DIGEST_BYTES = 32


def add_token(node: Node, request: a.AddToken) -> None:
    """Add a token; raises ConflictError if the name is taken."""
    data = token_added_data(request)

    def change(token: t.TokenRecord | None) -> tuple[str, dict[str, Any]] | None:
        if token is None or token.removed:
            return t.ADDED, data
        if token.digest == request.digest:
            return None
        raise ConflictError(
            f"The token {request.name!r} already exists: rotate it, or remove it first to change "
            "its rights."
        )

    _change_token(node, request.name, change)


def token_added_data(token: a.AddToken | TokenDigest) -> dict[str, Any]:
    """The data of the event TokenAdded; raises RequestError for an invalid token."""
    check_token_name(token.name)
    stores, may = check_grant(token.stores, token.may, token.calls_per_second)
    data: dict[str, Any] = {"sha256": _digest_to_hex(token.digest), "stores": stores, "may": may}
    if token.calls_per_second is not None:
        data["calls_per_second"] = token.calls_per_second
    return data


def rotate_token(node: Node, request: a.RotateToken) -> None:
    """Replace the secret of a token; raises NotFound."""
    digest = _digest_to_hex(request.digest)

    def change(token: t.TokenRecord | None) -> tuple[str, dict[str, Any]] | None:
        if _require_token(token, request.name).digest == request.digest:
            return None
        return t.ROTATED, {"sha256": digest}

    _change_token(node, request.name, change)


def remove_token(node: Node, name: str) -> None:
    """Remove a token; raises NotFound."""

    def change(token: t.TokenRecord | None) -> tuple[str, dict[str, Any]]:
        _require_token(token, name)
        return t.REMOVED, {}

    _change_token(node, name, change)


def list_tokens(node: Node) -> list[AccessToken]:
    """The tokens by name, without their secrets."""
    node.check()
    return [
        AccessToken(
            token.name, token.stores, token.may, token.calls_per_second, to_datetime(token.created)
        )
        for token in sorted(node.catalog.tokens(), key=lambda token: token.name)
    ]


def _require_token(token: t.TokenRecord | None, name: str) -> t.TokenRecord:
    if token is None or token.removed:
        raise NotFound(f"There is no token {name!r}: `pyesdb access list` shows the tokens.")
    return token


def _digest_to_hex(digest: bytes) -> str:
    if len(digest) != _DIGEST_BYTES:
        raise RequestError("The digest of a token must have 32 bytes.")
    return digest.hex()


def _change_token(
    node: Node,
    name: str,
    change: Callable[[t.TokenRecord | None], tuple[str, dict[str, Any]] | None],
) -> None:
    """Append the event that `change` returns for the token."""
    check_token_name(name)
    append_change(node.system, t.token_stream(name), lambda: node.catalog.token(name), change)


HANDLERS = (
    Handler(
        a.AddToken,
        lambda context, request: add_token(context.node, request),
        precheck=token_added_data,
    ),
    Handler(a.RotateToken, lambda context, request: rotate_token(context.node, request)),
    Handler(a.RemoveToken, lambda context, request: remove_token(context.node, request.name)),
    Handler(a.ListTokens, lambda context, _: list_tokens(context.node)),
)
