"""The routes for copies of stores, the trash, and backups."""

from typing import Annotated

import msgspec
from starlette.responses import Response

from pyesdb.model import errors as e
from pyesdb.model.calls import administration as a
from pyesdb.model.continuous_backup import Undo, check_undo
from pyesdb.model.formats.encoding import OCTETS
from pyesdb.model.names import check_store_id
from pyesdb.model.results import TrashedStore
from pyesdb.model.views import view_of
from pyesdb.server.gateway import backups
from pyesdb.server.http import paging
from pyesdb.server.http.events import Answer, Time
from pyesdb.server.http.fields import WARNINGS_HEADER, Number, Parameters, StoreId, Strict, doc
from pyesdb.server.http.problems import set_status
from pyesdb.server.http.request import Request
from pyesdb.server.http.routes.stores import Store, describe_store
from pyesdb.server.http.routing import STORE, Routes
from pyesdb.server.http.selectors import Select, to_selector

routes = Routes("Stores")
Frozen = Annotated[
    bool | None,
    doc("Whether the store starts frozen. By default, a copy of a store with subscriptions does."),
]


class Copy(Strict):
    """The new store, and the events to copy. By default, all events are copied."""

    to: Annotated[StoreId, doc("The id of the new store.")]
    select: Select = ()
    as_of: Annotated[
        Number | Time | None, doc("Copy the events that were stored up to this position or time.")
    ] = None
    frozen: Frozen = None


@routes.add(
    "POST",
    f"{STORE}/copy",
    right="manage",
    statuses=[201],
    errors=[e.InvalidSelector, e.StoreAlreadyExists, e.ConflictError],
)
async def copy_store(request: Request, body: Copy) -> Store:
    """Copy a store, or a part of it, into a new store.

    This needs `manage` on the new store, and only `read` on the source.
    """
    selector = to_selector(body.select) if body.select else None
    kind = a.CopyStoreFrozen if body.frozen else a.CopyStore
    copy = kind(request.store_id, body.to, selector, body.as_of, body.frozen is False)
    await request.administer(copy, body.to)
    return await describe_store(request, body.to)


@view_of(TrashedStore)
class RemovedStore(Answer):
    """A store in the trash."""

    expires = doc("When it is erased.")
    bytes = doc("The size of its files.")
    set_back_to = doc("If a set-back has replaced it: the last position that its successor shares.")


class Trash(msgspec.Struct):
    """A page of removed stores, by id. Several stores may have had the same id."""

    stores: list[RemovedStore]
    next: paging.Next


@routes.add("GET", "/trash", right="any")
async def list_trash(request: Request, query: paging.Listing) -> Trash:
    """List the removed stores that can be recovered."""
    trash = await request.handle.db.trash()
    by_key = {f"{each.store_id} {each.incarnation:020}": RemovedStore.of(each) for each in trash}
    return Trash(*paging.CursorCodec("trash").cut(by_key, query))


class UndoQuery(Parameters):
    """The later erasures to undo."""

    undo_erasures: Annotated[
        bool, doc("Bring back everything that was erased later. By default, it is erased again.")
    ] = False
    undo_erasure_of: Annotated[
        tuple[str, ...], doc("Bring back only these erased streams, without redacted values.")
    ] = ()

    def to_undo(self) -> Undo:
        """Combine both parameters."""
        if self.undo_erasures and self.undo_erasure_of:
            raise e.RequestError("Specify undo_erasures or undo_erasure_of, not both.")
        return self.undo_erasures or check_undo(self.undo_erasure_of)


class RecoveryQuery(UndoQuery):
    """The query of a recovery."""

    as_: Annotated[StoreId | None, doc("Recover the store under this id.")] = msgspec.field(
        default=None, name="as"
    )


@routes.add(
    "POST", "/trash/{store}/recover", right="manage", errors=[e.StoreAlreadyExists, e.ConflictError]
)
async def recover_store(request: Request, query: RecoveryQuery) -> Store:
    """Recover the store that was removed last under this id.

    With `as`, this needs `manage` on both ids.
    """
    store_id = await request.administer(
        a.RecoverStore(request.store_id, query.as_, query.to_undo())
    )
    return await describe_store(request, store_id)


class ErasureQuery(Parameters):
    """The query of an erasure."""

    incarnation: Annotated[Number | None, doc("Erase only the store with this incarnation.")] = None
    keep_backups: Annotated[bool, doc("Only free the disk, and keep the backups.")] = False


@routes.add(
    "DELETE",
    "/trash/{store}",
    right="manage",
    errors=[e.ErasureUnconfirmed],
    answer_headers=WARNINGS_HEADER,
)
async def erase_from_trash(request: Request, query: ErasureQuery) -> None:
    """Permanently erase the removed stores that had this id, and their continuous backup.

    A live store with the same id is not affected, and keeps the backups from before a set-back.
    The answer waits until all nodes and the bucket have confirmed the erasure. Otherwise repeat
    the request until it answers 404.
    """
    kind = a.ExpireFromTrash if query.keep_backups else a.EraseFromTrash
    await request.administer(kind(request.store_id, query.incarnation))


@routes.add(
    "GET",
    f"{STORE}/backup",
    right="manage",
    answers={OCTETS: bytes},
    answer_headers={
        "Repr-Digest": "The SHA-256 of the file (RFC 9530).",
        "Backup-Stale": "`true` if the node could not confirm that the backup has every event.",
    },
    errors=[e.LimitExceeded, e.DiskFull],
)
async def download_backup(request: Request) -> Response:
    """Download a backup of a store, as `pyesdb store backup` writes it."""
    if request.scope["method"] == "HEAD":  # the length and the digest would cost a whole backup
        request.handle.require(request.store_id, "manage")
        await request.administer(a.DescribeStore(request.store_id))
        response = Response(media_type=OCTETS)
        del response.headers["content-length"]
        return response
    return await backups.download(request.scope, request.handle, request.store_id)


class RestoreQuery(UndoQuery):
    """The query of a restore."""

    frozen: Frozen = None
    replace: Annotated[
        bool, doc("Set the store with this id back to the backup, and move it to the trash.")
    ] = False


@routes.add(
    "PUT",
    f"{STORE}/backup",
    right="manage",
    takes={OCTETS: bytes},
    statuses=[201],
    errors=[
        e.InvalidConfig,
        e.StoreAlreadyExists,
        e.ConflictError,
        (e.Corrupt, 422),
        (e.NewerFormat, 422),
    ],
)
async def restore_backup(request: Request, query: RestoreQuery) -> Store:
    """Create a store from a backup. The backup may come from a store with another id.

    The setting `max_transfer_bytes` limits the size of the file.
    """
    store_id = check_store_id(request.store_id)
    try:
        key = None if request.key is None else request.command_id().bytes
        await backups.upload(
            request.scope,
            request.handle,
            store_id,
            key=key,
            frozen=query.frozen,
            replace=query.replace,
            undo=query.to_undo(),
        )
    except (e.Corrupt, e.NewerFormat) as error:
        raise set_status(error, 422) from None
    return await describe_store(request, store_id)
