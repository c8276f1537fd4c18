"""Purges a tenant: all stores of its id, and on request their copies under other ids.

Invariants: a refusal changes nothing; of another id, only the incarnation that is a copy is erased.
"""

from msgspec.structs import replace

from pyesdb.engine.node import full_disk, trash
from pyesdb.engine.node.catalog import first_event
from pyesdb.engine.node.copies import explain_other_ids, list_copies, list_live_copies
from pyesdb.engine.node.lifecycle import stores
from pyesdb.engine.node.lifecycle.handlers import Handler, RequestContext
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.model.calls import administration as a
from pyesdb.model.erasures import FROZEN_ERASURES_SINCE
from pyesdb.model.error_text import advice
from pyesdb.model.errors import AccessDenied, ConflictError
from pyesdb.model.wording import abridge


def plan_purge(context: RequestContext, request: a.PlanPurge) -> list[a.PurgeTarget]:
    """List the stores of an id, and then their copies. A hidden copy has no id."""
    copies = list_copies(context.node, request.store_id, is_purge=True)
    return copies.own + [_hide(context, copy) for copy in copies.others]


def _hide(context: RequestContext, copy: a.PurgeTarget) -> a.PurgeTarget:
    """A token has the same rights on all its ids, so it may manage each id that it may see."""
    return copy if context.visible(copy.store_id) else a.PurgeTarget("", 0, copy.place)


def purge_store(context: RequestContext, request: a.PurgeStore) -> None:
    """Erase this node's files of a tenant. The other nodes and the bucket follow the catalog."""
    stores.check_removable(context, request.store_id)
    # The copies go first, because a resent request is only resumed after the store's own event.
    _erase_copies(context, request, "Nothing was erased")
    stores.remove_store(context, request)
    # A restore may have finished another copy before the purge could end it.
    _erase_copies(context, request, "The store itself is erased")


def _erase_copies(context: RequestContext, request: a.PurgeStore, state: str) -> None:
    node = context.node
    while request.with_copies is not False:
        copies = list_copies(node, request.store_id, is_purge=True).others
        copies = [copy for copy in copies if copy.place != "erased"]
        if not copies:
            return
        _check_copies(context, request, copies, state)
        with first_event.suspend_request(), full_disk.use_reserve(node.layout):
            for copy in copies:
                _erase_copy(context, copy)


def _check_copies(
    context: RequestContext, request: a.PurgeStore, copies: list[a.PurgeTarget], state: str
) -> None:
    shown = [_hide(context, copy) for copy in copies]
    names = abridge({copy.describe() for copy in shown}, 20)
    problem = f"Store {request.store_id!r} has copies under other ids: {names}. {state}"
    if request.with_copies is None:
        choice = advice(
            ". Pass with_copies=True to erase them too, or with_copies=False to keep them.",
            "with_copies",
        )
        raise ConflictError(problem + choice)
    if shown != copies:
        raise AccessDenied(f"{problem}. Ask an administrator, or keep the copies.")
    for copy in copies:
        if copy.place == "live":
            stores.check_removable(context, copy.store_id)


def _erase_copy(context: RequestContext, copy: a.PurgeTarget) -> None:
    node = context.node
    record = node.catalog.get_ready(copy.store_id, copy.incarnation)
    with replica_files.pin_replica(node, copy.store_id):
        if record and node.replication and not node.replication.keeps(copy.incarnation):
            replica_files.catch_up(node, record)  # the seal needs a local replica
        stores.remove(node, copy.store_id, purge=True, incarnation=copy.incarnation)
    trash.purge_removed(node, copy.store_id, lambda key: key == copy.incarnation)


def _list_live_copies(context: RequestContext, request: a.ListLiveCopies) -> list[a.LiveCopy]:
    node = context.node
    if not (
        request.is_required or node.system.applier.next_machine_version >= FROZEN_ERASURES_SINCE
    ):
        return []
    copies = list_live_copies(node, request.store_id)
    return [
        copy if context.visible(copy.store_id) else replace(copy, store_id="") for copy in copies
    ]


def _explain_copies(context: RequestContext, request: a.ExplainOtherCopies) -> list[str]:
    return explain_other_ids(
        context.node,
        request.store_id,
        context.visible,
        is_purge=request.is_purge,
        examined=frozenset(request.examined or ()),
    )


HANDLERS = (
    Handler(a.PlanPurge, plan_purge),
    Handler(a.ListLiveCopies, _list_live_copies),
    Handler(a.ExplainOtherCopies, _explain_copies),
)
