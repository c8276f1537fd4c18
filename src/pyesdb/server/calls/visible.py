"""Filters lists, the audit and errors, so that a client sees only the stores that it may read.

A hidden store is skipped before anything is read from it, so the response time does not reveal it.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.engine.node.catalog import ancestors
from pyesdb.engine.node.catalog.catalog import PREFIX
from pyesdb.engine.node.lifecycle import listing
from pyesdb.engine.node.node import Node
from pyesdb.model.access import RIGHTS
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.queries import Page
from pyesdb.model.catalog_summary import CatalogSummary
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.errors import LimitExceeded
from pyesdb.model.events import RecordedEvent
from pyesdb.server.access.rights import Identity, check_template
from pyesdb.server.calls.shared import SharedState
from pyesdb.server.monitoring.lists import MonitoringQueries

DEFAULT = "default"
"""Replaces the id of the server's default store for a client that may not use that store."""
_STORE_ID_FIELDS = ("as", "from")
"""The fields of StoreRecovered that hold the store's new id and its previous id."""


def administer(
    shared: SharedState,
    identity: Identity,
    request: a.Request[object],
    on_progress: Callable[[int, int], None] | None,
) -> object:
    """Answer a request, limited to the stores that the client may see."""
    if isinstance(request, a.ListFigures) and not identity.is_peer:
        return shared.statistics(identity.may_see)
    if isinstance(request, a.SummarizeStores) and not request.only_own:
        return shared.summarize(tuple(filter(identity.may_see, request.store_ids)))
    if isinstance(request, (m.ListStoreRows, m.SumUpStores, m.ListSubscriptionRows)):
        hide_paths = partial(shared.paths.answer, identity=identity)
        return MonitoringQueries(
            shared.sampler, identity, hide_paths, lambda: shared.workers(identity).troubled_stores()
        ).answer(request)
    if isinstance(request, m.DescribeWorkers):
        view = shared.workers(identity, request.store_ids)
        return view.answer(request, shared.sampler.get_heads, shared.summarize)
    if isinstance(request, a.RecordRequest):
        writable = identity.stores if "write" in identity.rights else ()
        request = msgspec.structs.replace(request, writable=writable)
    if "admin" in identity.rights and not isinstance(request, a.ChangedStores):
        return shared.administer(request, on_progress, listing.allow_all)
    node = shared.database.node
    match request:
        case a.ListTemplates():
            return _list_templates(node, identity)
        case a.SummarizeCatalog():
            return _summarize_catalog(node, identity)
        case a.ListClients():
            clients = shared.meter.combine().clients()
            return [client for client in clients if client.name == identity.name]
        case a.Audit():
            return _read_audit_page(node, identity, request)
        case a.CreateStore(template=str(name)) | a.UpdateStore(settings={"template": str(name)}):
            check_template(node, identity, name)
        case _:
            pass
    return shared.administer(request, on_progress, identity.may_see)


def default_store(database: EmbeddedDatabase, identity: Identity) -> str:
    """Choose the token's only store, or the server's default store if the token may use it."""
    stores = identity.stores
    if len(stores) == 1 and not set(stores[0]).intersection("*?"):
        return stores[0]
    is_usable = any(identity.may(right, database.default) for right in RIGHTS)
    return database.default if is_usable else DEFAULT


def _list_templates(node: Node, identity: Identity) -> dict[str, dict[str, object]]:
    templates = listing.list_templates(node)
    return {
        name: dict(settings)
        for name, settings in templates.items()
        if not node.catalog.is_template_hidden(name, identity.may_see)
    }


def _summarize_catalog(node: Node, identity: Identity) -> CatalogSummary:
    """Return the catalog summary without tokens and without stores that the client may not see."""
    purged = node.catalog.purged_by_id()
    erased = {store_id: purged[store_id] for store_id in filter(identity.may_see, purged)}
    disposable = node.catalog.disposable_by_id()
    expired = {store_id: disposable[store_id] for store_id in filter(identity.may_see, disposable)}
    templates = _list_templates(node, identity)
    return CatalogSummary(node.catalog.is_guarded(), None, templates, erased, expired)


def _read_audit_page(node: Node, identity: Identity, request: a.Audit) -> Page:
    """Return the next audit events of the stores that the client may see."""
    page = listing.list_audit_events(node, request)
    visible = [event for event in page.events if _may_see_event(identity, event)]
    events = [_strip_hidden_ids(event, identity) for event in visible]
    return msgspec.structs.replace(page, events=events)


def _may_see_event(identity: Identity, event: RecordedEvent) -> bool:
    is_store_event = event.stream.startswith((PREFIX, ACTION_PREFIX))
    return is_store_event and identity.may_see(event.stream.partition("-")[2])


def _strip_hidden_ids(event: RecordedEvent, identity: Identity) -> RecordedEvent:
    data = event.json()
    hidden = [key for key in _STORE_ID_FIELDS if key in data and not identity.may_see(data[key])]
    sources = data.get("record", data).get(ancestors.FIELD, ())
    hidden_sources = [source for source in sources if not identity.may_see(source["store_id"])]
    for source in hidden_sources:
        source["store_id"] = ""
    if not hidden and not hidden_sources:
        return event
    visible_data = {key: value for key, value in data.items() if key not in hidden}
    return msgspec.structs.replace(event, data=msgspec.json.encode(visible_data))


def hide_store_count(error: BaseException, identity: Identity) -> BaseException:
    """Remove the number of stores from an error, unless the client is an administrator."""
    if "admin" in identity.rights:
        return error
    if isinstance(error, LimitExceeded) and error.setting == "max_stores":
        return LimitExceeded(
            "The server has reached its limit of stores. Ask an administrator.",
            limit=error.limit,
            value=error.limit + 1,
            setting="max_stores",
        )
    return error
