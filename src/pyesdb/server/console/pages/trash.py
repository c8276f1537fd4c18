"""The removed stores, and the actions that recover or erase them, or purge a whole tenant."""

from pyesdb.model.calls import administration as a
from pyesdb.model.errors import ErasureUnconfirmed, StoreNotFound
from pyesdb.model.results import StoreStats, TrashedStore
from pyesdb.model.wording import abridge, plural
from pyesdb.server.console import formats
from pyesdb.server.console.frame import store_exists
from pyesdb.server.console.pages.backups import UNDO_FIELDS, read_undo
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt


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
        await visit.db.recover_store(store.store_id, as_=target, undo_erasures=read_undo(form))
        return ActionResult(
            f"Recovered the store {target}.", visit.url("/stores/{store}", store=target)
        )

    field = Field("as", "Recover it under the id", store.store_id, required=True)
    if await store_exists(visit, store.store_id):
        field = field._replace(value="", hint=f"Another store has the id {store.store_id} now.")
    about = (
        f"It was removed {formats.ago(store.removed)}, and returns with its events, "
        f"subscriptions and settings ({formats.size(store.bytes)})."
    )
    back = visit.url("/trash")
    title = f"Recover {store.store_id}?"
    return ActionForm(
        title, about, "Recover", submit, back, [field, *UNDO_FIELDS], subject=store.incarnation
    )


@action("/trash/erase", needs="manage")
async def erase_store(visit: Visit) -> ActionForm:
    """Erase one removed store. Other stores that have or had the same id stay."""
    store, back = await _find_in_trash(visit, visit.number("incarnation")), visit.url("/trash")
    is_set_back = store.set_back_to is not None

    async def submit(form: Form) -> ActionResult:
        keep = bool(form.text("keep_backups"))
        store_id = store.store_id
        try:  # the library keeps the backups from before a set-back
            await visit.db.erase_from_trash(
                store_id, incarnation=store.incarnation, keep_backups=keep
            )
        except ErasureUnconfirmed as error:
            text = f"The erasure of {store_id} is not finished."
            command = f"store erase {store_id} --incarnation {store.incarnation} --missing-ok"
            if keep:
                command += " --keep-backups"
            warnings = [formats.sentence(error), f"To repeat it, run `pyesdb {command}`."]
            return ActionResult(text, back, warnings=warnings)
        note = " Any backups in a bucket stay." if keep or is_set_back else ""
        return ActionResult(f"Erased the store {store_id}.{note}", back)

    about = f"This deletes {formats.size(store.bytes)} of data permanently"
    fields: list[Field] = []
    if is_set_back:
        about += ". Its backups stay, because they are the past of the store that replaced it."
    else:
        about += ", and any continuous backup of the store."
        hint = "Only free the disk."
        fields.append(Field("keep_backups", "Keep the backups", hint=hint, kind="checkbox"))
    return ActionForm(
        f"Erase {store.store_id}, which was removed {formats.ago(store.removed)}?",
        f"{about} It cannot be recovered. Other stores that have or had this id are not affected.",
        "Erase",
        submit,
        back,
        fields,
        is_dangerous=True,
        name_to_type=store.store_id,
        subject=(store.incarnation, is_set_back),
    )


@action("/trash/purge", needs="manage")
async def purge_store(visit: Visit) -> ActionForm:
    """Erase a tenant. Its id is a parameter, because a repetition finds no store."""
    store_id = visit.required("id").strip()
    targets = await visit.handle.administer(a.PlanPurge(store_id))
    targets = [target for target in targets if target.place != "erased"]
    copies = {target.describe() for target in targets if target.store_id != store_id}

    async def submit(form: Form) -> ActionResult:
        choice = form.required("copies") if copies else visit.text("copies")
        with_copies = {"erase": True, "keep": False}.get(choice)
        try:
            await visit.db.remove_store(store_id, purge=True, with_copies=with_copies)
        except ErasureUnconfirmed as error:
            again = visit.url("/trash/purge", id=store_id, copies=choice)
            text = f"The purge of {store_id} is not finished."
            return ActionResult(text, again, warnings=[formats.sentence(error)])
        erased = f"{store_id} and its copies" if with_copies else store_id
        return ActionResult(f"Purged {erased}.", visit.url("/"))

    fields: list[Field] = []
    if copies:
        choices = {"": "Choose…", "erase": "Erase them too", "keep": "Keep them"}
        hint = f"These stores have its events: {abridge(copies, 20)}."
        fields.append(Field("copies", "Copies", hint=hint, required=True, choices=choices))
    places = [target.place for target in targets if target.store_id == store_id]
    return ActionForm(
        f"Purge {store_id}?",
        f"This permanently erases {await _describe_tenant(visit, store_id, places)}. It waits "
        "until all nodes and the bucket have confirmed that.",
        "Purge",
        submit,
        visit.url("/"),
        fields,
        is_dangerous=True,
        name_to_type=store_id,
        subject=targets,
    )


async def _describe_tenant(visit: Visit, store_id: str, places: list[str]) -> str:
    parts: list[str] = []
    if "live" in places:
        stats = await attempt(visit.db.store_stats(store_id))
        if isinstance(stats, StoreStats):
            parts.append(f"the store with its {plural(stats.events, 'event')}")
        else:
            parts.append("the store")
    if trashed := places.count("trash"):
        parts.append(f"{plural(trashed, 'store')} in the trash")
    return ", ".join([*parts, "all continuous backups under this id"])
