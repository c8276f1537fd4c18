"""The removed stores, and the actions that recover or erase them."""

from __future__ import annotations

from pyesdb.model import administration as a
from pyesdb.model.errors import ConflictError, StoreNotFound, StoreRemoved
from pyesdb.model.results import TrashedStore
from pyesdb.server.console import formats
from pyesdb.server.console.routes import Done, Field, Form, Question, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit


async def _exists(visit: Visit, store_id: str) -> bool:
    try:
        await visit.handle.administer(a.DescribeStore(store_id))
    except (StoreNotFound, StoreRemoved):
        return False
    return True


@page("/trash")
async def trash(visit: Visit) -> View:
    """Show one page of removed stores, by id. Several stores may have had the same id."""
    found = await visit.db.trash()
    by_id: dict[str, list[TrashedStore]] = {}
    for store in reversed(found):  # the newest removal first
        if visit.text("q").strip().lower() in store.store_id:
            by_id.setdefault(store.store_id, []).append(store)
    ids = sorted(store_id for store_id in by_id if store_id > visit.text("after"))
    shown = ids[:PAGE_ROWS]
    return View(
        "trash.html",
        found=found,
        rows=[by_id[store_id] for store_id in shown],
        following=shown[-1] if ids[PAGE_ROWS:] else None,
    )


async def _trashed(visit: Visit) -> list[TrashedStore]:
    """Return the removed stores that had the id in the parameter `id`, the oldest first."""
    store_id = visit.required("id")
    found = [store for store in await visit.db.trash() if store.store_id == store_id]
    if not found:
        raise StoreNotFound(
            f"The trash has no store {store_id!r:.80}. It may have been recovered or erased."
        )
    return found


@action("/trash/recover", needs="manage")
async def recover(visit: Visit) -> Question:
    """Recover the store that was removed last under an id."""
    store = (await _trashed(visit))[-1]

    async def submit(form: Form) -> Done:
        target = form.required("as").strip()
        await visit.db.recover_store(store.store_id, as_=target)
        return Done(f"Recovered the store {target}.", visit.url("/stores/{store}", store=target))

    field = Field("as", "Recover it under the id", store.store_id, required=True)
    if await _exists(visit, store.store_id):
        field = field._replace(value="", hint=f"Another store has the id {store.store_id} now.")
    about = (
        f"It was removed {formats.ago(store.removed)}, and returns with its events, "
        f"subscriptions and settings ({formats.size(store.bytes)})."
    )
    back = visit.url("/trash")
    return Question(f"Recover {store.store_id}?", about, "Recover", submit, back, [field])


@action("/trash/erase", needs="manage")
async def erase(visit: Visit) -> Question:
    """Erase all removed stores that had an id."""
    found, store_id = await _trashed(visit), visit.text("id")
    if await _exists(visit, store_id):  # a purge would erase that store, too
        raise ConflictError(
            f"Another store has the id {store_id!r} now, so nothing was erased. Recover the "
            "removed store under a new id, then remove and erase it."
        )

    async def submit(_: Form) -> Done:
        await visit.db.remove_store(store_id, purge=True)
        return Done(f"Erased the store {store_id}.", visit.url("/trash"))

    what = store_id if len(found) == 1 else f"the {len(found):,} stores called {store_id}"
    return Question(
        f"Erase {what}?",
        f"This deletes {formats.size(sum(store.bytes for store in found))} of data permanently. "
        "It cannot be recovered.",
        "Erase",
        submit,
        visit.url("/trash"),
        is_dangerous=True,
        name_to_type=store_id,
    )
