"""Summarizes the catalog for a round of backups, and restores templates and tokens from a summary.

Invariant: a restore skips each template or token whose name is in the catalog, even if it was
removed. So a restore never undoes the removal or rotation of a token.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress

from pyesdb.config import settings as table
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog import tokens as t
from pyesdb.engine.node.lifecycle import listing
from pyesdb.engine.node.lifecycle.handlers import Handler
from pyesdb.engine.node.lifecycle.settings import list_unsupported
from pyesdb.engine.node.lifecycle.tokens import build_expiry_data, build_token_data
from pyesdb.engine.node.node import Node, record_guard
from pyesdb.model.calls.administration import (
    RestoreCatalog,
    RestoreExpiringTokens,
    SummarizeCatalog,
)
from pyesdb.model.catalog_summary import CatalogSummary, TokenDigest
from pyesdb.model.errors import WrongExpectedVersion
from pyesdb.model.names import check_template_name


def summarize(node: Node) -> CatalogSummary:
    """Summarize the catalog for an administrator."""
    templates = {name: dict(settings) for name, settings in listing.list_templates(node).items()}
    outlived = node.catalog.outlived_by_token()
    tokens = tuple(
        TokenDigest(
            token.name,
            token.digest,
            token.stores,
            token.may,
            token.calls_per_second,
            token.expires,
            outlived.get(token.name, ()),
        )
        for token in sorted(node.catalog.tokens(), key=lambda token: token.name)
    )
    purged = node.catalog.purged_by_id()
    expired = node.catalog.disposable_by_id()
    return CatalogSummary(node.catalog.is_guarded(), tokens, templates, purged, expired)


def restore_missing(node: Node, request: RestoreCatalog) -> None:
    """Atomically add the missing templates and tokens. Raises RequestError, InvalidConfig."""
    while changes := list(_iter_missing_events(node, request)):
        with suppress(WrongExpectedVersion):  # another call has used one of the names meanwhile
            c.append_together(node.system, changes)
            break
    record_guard(node)


def _iter_missing_events(node: Node, request: RestoreCatalog) -> Iterator[c.Change]:
    catalog = node.catalog
    for name, settings in request.templates.items():
        check_template_name(name)
        if catalog.template(name) is None:
            data = {"settings": _select_supported(node, settings)}
            yield c.template_stream(name), -1, c.TEMPLATE_SAVED, data
    for name, token in {token.name: token for token in request.tokens}.items():
        if catalog.token(name) is None:
            expiry = {} if token.expires is None else build_expiry_data(token.expires)
            outlived = {"outlived": token.outlived} if token.outlived else {}
            yield t.token_stream(name), -1, t.ADDED, build_token_data(token) | expiry | outlived
    if request.guarded and not request.tokens and not catalog.is_guarded():
        yield t.ACCESS_STREAM, -1, t.REQUIRED, {}


def _select_supported(node: Node, settings: Mapping[str, object]) -> dict[str, object]:
    """The settings of a template that this kind of database supports."""
    supported_settings = table.check_settings(settings)
    for name in list_unsupported(node):
        supported_settings.pop(name, None)
    if node.replication is not None and supported_settings.get("durability") == "os":
        del supported_settings["durability"]
    return supported_settings


HANDLERS = (
    Handler(SummarizeCatalog, lambda context, _: summarize(context.node)),
    Handler(
        RestoreExpiringTokens,
        lambda context, request: restore_missing(
            context.node, RestoreCatalog(tokens=request.tokens)
        ),
    ),
    Handler(RestoreCatalog, lambda context, request: restore_missing(context.node, request)),
)
