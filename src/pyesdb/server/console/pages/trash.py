"""The removed stores, and the actions that recover or erase them."""

from __future__ import annotations

from pyesdb.model.calls import administration as a
from pyesdb.model.errors import StoreNotFound, StoreRemoved
from pyesdb.model.results import TrashedStore
from pyesdb.server.console import formats
from pyesdb.server.console.pages.backups import finish_erasure
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit


async def _store_exists(visit: Visit, store_id: str) -> bool:
    try:
        await visit.handle.administer(a.DescribeStore(store_id))
    except (StoreNotFound, StoreRemoved):
        return False
    return True


@page("/trash")
async def show_trash(visit: Visit) -> View:
    """Show one page of removed stores, by id. Several stores may have had the same id."""
    stores = await visit.db.trash()
    by_id: dict[str, list[TrashedStore]] = {}
    for store in reversed(stores):  # the newest removal first
        if visit.text("q").strip().lower() in store.store_id:
            by_id.setdefault(store.store_id, []).append(store)
    ids = sorted(store_id for store_id in by_id if store_id > visit.text("after"))
    page_ids = ids[:PAGE_ROWS]
    return View(
        "trash.html",
        found=stores,
        rows=[by_id[store_id] for store_id in page_ids],
        following=page_ids[-1] if ids[PAGE_ROWS:] else None,
    )


async def _find_in_trash(visit: Visit, incarnation: int | None = None) -> TrashedStore:
    """Return a removed store with the id in the parameter `id`, by default the last removed."""
    store_id = visit.required("id")
    matches = [
        store
        for store in await visit.db.trash()
        if store.store_id == store_id and incarnation in (None, store.incarnation)
    ]
    if not matches:
        raise StoreNotFound(
            f"The trash has no store {store_id!r:.80}. It may have been recovered or erased."
        )
    return matches[-1]


@action("/trash/recover", needs="manage")
async def recover_store(visit: Visit) -> ActionForm:
    """Recover the store that was removed last under an id."""
    store = await _find_in_trash(visit)

    async def submit(form: Form) -> ActionResult:
        target = form.required("as").strip()
        await visit.db.recover_store(store.store_id, as_=target)
        return ActionResult(
            f"Recovered the store {target}.", visit.url("/stores/{store}", store=target)
        )

    field = Field("as", "Recover it under the id", store.store_id, required=True)
    if await _store_exists(visit, store.store_id):
        field = field._replace(value="", hint=f"Another store has the id {store.store_id} now.")
    about = (
        f"It was removed {formats.ago(store.removed)}, and returns with its events, "
        f"subscriptions and settings ({formats.size(store.bytes)})."
    )
    back = visit.url("/trash")
    title = f"Recover {store.store_id}?"
    return ActionForm(title, about, "Recover", submit, back, [field], subject=store.incarnation)


@action("/trash/erase", needs="manage")
async def erase_store(visit: Visit) -> ActionForm:
    """Erase one removed store. Other stores that have or had the same id stay."""
    store, back = await _find_in_trash(visit, visit.number("incarnation")), visit.url("/trash")

    async def submit(form: Form) -> ActionResult:
        keep = bool(form.text("keep_backups"))
        await visit.db.erase_from_trash(
            store.store_id, incarnation=store.incarnation, keep_backups=keep
        )
        note = " Each node deletes its files when it is running." if visit.options.nodes else ""
        text = f"Erased the store {store.store_id}.{note}"
        if keep:
            return ActionResult(f"{text} Any backups in a bucket stay.", back)
        return await finish_erasure(visit, store.store_id, back, erased=text, pending=text)

    return ActionForm(
        f"Erase {store.store_id}, which was removed {formats.ago(store.removed)}?",
        f"This deletes {formats.size(store.bytes)} of data permanently, and any continuous backup "
        "of the store. It cannot be recovered. Other stores that have or had this id are not "
        "affected.",
        "Erase",
        submit,
        back,
        [Field("keep_backups", "Keep the backups", hint="Only free the disk.", kind="checkbox")],
        is_dangerous=True,
        name_to_type=store.store_id,
        subject=store.incarnation,
    )
