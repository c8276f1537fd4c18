"""The start page with all stores, and the forms that create or restore a store."""

from typing import Any, get_args

from pyesdb.config import text
from pyesdb.model.calls import monitoring as m
from pyesdb.model.errors import Corrupt, NewerFormat, PyesdbError, RequestError
from pyesdb.model.names import check_store_id
from pyesdb.server.console import charts
from pyesdb.server.console.pages.backups import (
    FROZEN_FIELD,
    REPLACE_FIELD,
    UNDO_FIELDS,
    backup_status,
    read_undo,
)
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt
from pyesdb.server.gateway import backups

_ASCENDING = ("id", "status")
"""The columns whose first click sorts in ascending order."""


@page("/")
async def list_stores(visit: Visit) -> View:
    """Show the totals, what needs attention, and one page of stores."""
    period: m.Period = visit.choice("period", "1h", "15m", "24h")
    totals = await visit.handle.administer(m.SumUpStores(period))
    if not visit.text("period") and _count_steps(totals) <= charts.YOUNG_MINUTES:
        period, totals = "15m", await visit.handle.administer(m.SumUpStores("15m"))
    # Unless the user chose a period, omit the time before the server started.
    steps = 0 if visit.text("period") else _count_steps(totals)
    show: m.StoreFilter = visit.choice("show", "all", "attention", "active", "idle")
    sort: m.StoreOrder = visit.choice("sort", *dict.fromkeys(("events", *get_args(m.StoreOrder))))
    is_reversed = visit.choice("order", "usual", "reversed") == "reversed"
    descending = (sort in _ASCENDING) == is_reversed
    query = m.ListStoreRows(
        search=visit.text("q"),
        show=show,
        sort=sort,
        descending=descending,
        after=visit.text("after"),
        limit=PAGE_ROWS,
        period=period,
    )
    listing = await attempt(visit.handle.administer(query))
    rows = [] if isinstance(listing, PyesdbError) else listing.stores
    rates = [value or 0 for row in rows if row.rates for value in row.rates.values]
    problems_max = 20 if show == "attention" else 4
    problems = m.DescribeWorkers(show="troubled", limit=problems_max, knows_incomplete=True)
    return View(
        "stores.html",
        work=await attempt(visit.handle.administer(problems)),
        totals=totals,
        backup=await backup_status(visit),
        listed=listing,
        wanted=query,
        top_rate=max(rates, default=0),
        steps=steps,
    )


def _count_steps(totals: m.Totals) -> int:
    return charts.known_steps(totals.curves.events.values if totals.curves else [])


@action("/new-store", needs="manage")
async def create_store(visit: Visit) -> ActionForm:
    """Create a store. The remaining settings can be edited on its settings page."""

    async def submit(form: Form) -> ActionResult:
        store_id = form.required("id").strip()
        settings: Any = {
            name: text.parse(name, value)
            for name in ("description", "tags")
            if (value := form.text(name).strip())
        }
        await visit.db.create_store(store_id, template=form.text("template") or None, **settings)
        return ActionResult(
            f"Created the store {store_id}.", visit.url("/stores/{store}", store=store_id)
        )

    patterns = visit.handle.identity.stores
    hint = "Lowercase letters, digits, - and _. It begins with a letter."
    if "*" not in patterns:
        hint += f" Your token allows {', '.join(patterns)}."
    fields = [
        Field("id", "Id", hint=hint, required=True, placeholder="orders"),
        Field("description", "Description"),
        Field("tags", "Tags", hint="Separated by commas."),
    ]
    if templates := await visit.db.templates():
        choices = {"": "None"} | {name: name for name in templates}
        fields.append(Field("template", "Template", choices=choices))
    about = "A store has its own events, subscriptions and settings."
    return ActionForm("New store", about, "Create store", submit, visit.url("/"), fields)


@action("/restore", needs="manage")
async def restore_upload(visit: Visit) -> ActionForm:
    """Create a store from an uploaded backup."""

    async def submit(form: Form) -> ActionResult:
        store_id = check_store_id(form.trimmed("id"))
        if form.file is None:
            raise RequestError("The form has no file, so nothing was restored. Choose a backup.")
        try:
            await backups.upload(
                visit.request.scope,
                visit.handle,
                store_id,
                form.file,
                frozen=bool(form.text("frozen")),
                replace=bool(form.text("replace")),
                undo=read_undo(form),
            )
        except (Corrupt, NewerFormat) as error:  # a proxy may replace a page with a status of 5xx
            raise RequestError(*error.args) from None
        address = visit.url("/stores/{store}", store=store_id)
        return ActionResult(f"Restored the backup as the store {store_id}.", address)

    hint = "It must be unused, unless you replace its store."
    fields = [
        Field("id", "Id of the new store", visit.text("id"), hint, required=True),
        FROZEN_FIELD,
        REPLACE_FIELD,
        *UNDO_FIELDS,
        Field("file", "Backup file", kind="file", required=True),
    ]
    about = "The backup is checked, and becomes a new store. Keep this page open until it is done."
    return ActionForm("Restore a backup", about, "Restore", submit, visit.url("/"), fields)
