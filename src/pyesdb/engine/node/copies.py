"""Names the copies of a store that an erasure leaves alone, because they have other ids."""

from collections.abc import Callable
from typing import NamedTuple

from pyesdb.engine.node.context import Context
from pyesdb.engine.node.lifecycle.handlers import Handler
from pyesdb.engine.node.trash import find_copies
from pyesdb.model.calls.administration import ExplainOtherCopies
from pyesdb.model.wording import abridge

_EXPLAINED_MAX = 8
"""Every tenant may be a copy of one store, and the texts must fit into an HTTP header."""


class _Copy(NamedTuple):
    store_id: str
    place: str
    command: str
    """The command that erases the copy."""


def explain_other_ids(
    node: Context, store_id: str, visible: Callable[[str], bool], *, is_purge: bool
) -> list[str]:
    """Describe each store under another id that has events of a store, and how to erase it.

    A purge concerns all stores that have had the id. A scavenge concerns only the live one, and
    `trash.explain_copies` has already named some copies.
    """
    incarnations = _find_sharing_stores(node, store_id, is_purge=is_purge)
    if not incarnations:
        return []
    if not is_purge:
        incarnations -= {record.incarnation for record in find_copies(node, store_id)}
    trashed = {record.incarnation for record in node.catalog.trash()}
    copies: list[_Copy] = []
    for incarnation in sorted(incarnations):
        copy = _locate(node, incarnation, trashed)
        if copy is not None and copy.store_id != store_id:
            copies.append(copy)
    shown = [copy for copy in copies if visible(copy.store_id)]
    texts = [
        f"{copy.place} shares events with store {store_id}, and keeps them. If that copy must go "
        f"too, run `pyesdb {copy.command}`."
        for copy in shown[:_EXPLAINED_MAX]
    ]
    if others := {copy.store_id for copy in shown[_EXPLAINED_MAX:]}:
        texts.append(f"These stores also share events with {store_id}: {abridge(others, 20)}.")
    if len(shown) < len(copies):
        texts.append(
            f"A store that your token may not see shares events with store {store_id}, and keeps "
            "them. Ask an administrator."
        )
    return texts


def _locate(node: Context, incarnation: int, trashed: set[int]) -> _Copy | None:
    """Say where a store is now. None if nothing is left of it."""
    id_ = node.catalog.id_of(incarnation)
    if node.catalog.is_ready(incarnation):
        return _Copy(id_, f"Store {id_}", f"store remove {id_} --purge")
    if incarnation in trashed:
        return _Copy(id_, f"The removed store {id_} in the trash", f"store erase {id_}")
    if _has_kept_backups(node, incarnation):
        return _Copy(id_, f"The backup of the expired store {id_}", f"backup erase {id_}")
    return None


def _find_sharing_stores(node: Context, store_id: str, *, is_purge: bool) -> set[int]:
    """The incarnations that continue a store of this id, or that have had it and another id."""
    catalog = node.catalog
    namesakes = catalog.ids_by_incarnation(store_id)
    ids = {store_id}.union(*namesakes.values())
    continuations = [pair for id_ in ids for pair in catalog.list_continuations(id_)]
    if is_purge:
        moved = {incarnation for incarnation, own_ids in namesakes.items() if len(own_ids) > 1}
        return moved | {
            incarnation
            for incarnation, source in continuations
            if source.store_id == store_id or source.incarnation in namesakes
        }
    live = catalog.get(store_id)
    histories = live.histories if live is not None else ()
    keys = {history.key for history in histories}
    copies = {incarnation for incarnation, source in continuations if source.key in keys}
    return copies | (namesakes.keys() & {history.incarnation for history in histories})


def _has_kept_backups(node: Context, incarnation: int) -> bool:
    """Whether a store has left the trash, but a bucket may still restore it."""
    shipping = node.catalog.shipping
    is_kept = node.catalog.is_expired(incarnation) and incarnation not in shipping.erasures
    return is_kept and shipping.may_have_backup(incarnation)


HANDLERS = (
    Handler(
        ExplainOtherCopies,
        lambda context, request: explain_other_ids(
            context.node, request.store_id, context.visible, is_purge=request.is_purge
        ),
    ),
)
