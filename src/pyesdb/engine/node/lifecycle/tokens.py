"""Adds, rotates, removes and lists access tokens. Repeating a request is safe."""

from collections.abc import Callable
from datetime import datetime

from pyesdb.engine.node.catalog import tokens as t
from pyesdb.engine.node.catalog.catalog import NewData, append_change
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.engine.node.node import Node, record_guard
from pyesdb.model.access import AccessToken, check_grant, check_token_name
from pyesdb.model.calls import administration as a
from pyesdb.model.catalog_summary import TokenDigest
from pyesdb.model.durations import to_datetime, to_us
from pyesdb.model.errors import ConflictError, NotFound, RequestError
from pyesdb.model.token_expiry import compute_expiry, format_time, has_expired
from pyesdb.runtime.telemetry.clock import now_us

_DIGEST_BYTES = 32


def add_token(
    context: RequestContext, request: a.AddToken, expires: datetime | float | None = None
) -> None:
    """Add a token; raises ConflictError if the name is taken."""
    node, data = context.node, build_token_data(request)

    def change(token: t.TokenRecord | None) -> tuple[str, NewData] | None:
        if token is None or token.removed:
            return t.ADDED, data if expires is None else data | _resolve_expiry(node, expires)
        if token.digest == request.digest:
            return None
        raise ConflictError(
            f"The token {request.name!r} already exists: rotate it, or remove it first to change "
            "its rights."
        )

    _change_token(node, request.name, change)


def build_token_data(token: a.AddToken | TokenDigest) -> dict[str, object]:
    """The data of the event TokenAdded; raises RequestError for an invalid token."""
    check_token_name(token.name)
    stores, may = check_grant(token.stores, token.may, token.calls_per_second)
    data: dict[str, object] = {"sha256": _digest_to_hex(token.digest), "stores": stores, "may": may}
    if token.calls_per_second is not None:
        data["calls_per_second"] = token.calls_per_second
    return data


def build_expiry_data(expires: datetime) -> dict[str, object]:
    """Return the event data that records an expiry time. Raises RequestError."""
    return {"expires": to_datetime(to_us(expires, "expires")).isoformat()}


def _resolve_expiry(node: Node, expires: datetime | float) -> dict[str, object]:
    return build_expiry_data(compute_expiry(expires, to_datetime(now_us())))


def rotate_token(context: RequestContext, request: a.RotateToken | a.RenewToken) -> None:
    """Replace a token's secret. Raises NotFound, or ConflictError if the token stays expired."""
    node, digest = context.node, _digest_to_hex(request.digest)

    def change(token: t.TokenRecord | None) -> tuple[str, NewData] | None:
        token = _require_token(token, request.name)
        if token.digest == request.digest:
            return None
        data: dict[str, object] = {"sha256": digest}
        if isinstance(request, a.RenewToken):
            if request.expires is None:
                return t.ROTATED, data | {"expires": None}
            return t.ROTATED, data | _resolve_expiry(node, request.expires)
        if token.expires and has_expired(token.expires, to_datetime(now_us())):
            raise ConflictError(
                f"The token {request.name!r} expired at {format_time(token.expires)}, and a "
                "rotation keeps the expiry. Nothing was changed. Rotate it with a new expiry, as "
                f"in `pyesdb access rotate {request.name} --expires 90d`."
            )
        return t.ROTATED, data

    _change_token(node, request.name, change)


def remove_token(context: RequestContext, request: a.RemoveToken) -> None:
    """Remove a token; raises NotFound."""

    def change(token: t.TokenRecord | None) -> tuple[str, NewData]:
        _require_token(token, request.name)
        return t.REMOVED, {}

    _change_token(context.node, request.name, change)


def list_tokens(node: Node) -> list[AccessToken]:
    """The tokens by name, without their secrets."""
    node.check()
    return [
        AccessToken(
            token.name,
            token.stores,
            token.may,
            token.calls_per_second,
            to_datetime(token.created),
            token.expires,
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
    change: Callable[[t.TokenRecord | None], tuple[str, NewData] | None],
) -> None:
    check_token_name(name)
    append_change(node.system, t.token_stream(name), lambda: node.catalog.token(name), change)
    record_guard(node)


HANDLERS = (
    Handler(a.AddToken, add_token, precheck=build_token_data),
    Handler(
        a.AddExpiringToken,
        lambda context, request: add_token(context, request.token, request.expires),
        precheck=lambda request: build_token_data(request.token),
    ),
    Handler(a.RenewToken, rotate_token),
    Handler(a.RotateToken, rotate_token),
    Handler(a.RemoveToken, remove_token),
    Handler(a.ListTokens, lambda context, _: list_tokens(context.node)),
)
