"""The settings of a store, and the actions on a whole store."""

from typing import Any

from starlette.responses import Response

from pyesdb.config.settings import BY_NAME, select_settings
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import monitoring as m
from pyesdb.model.checks import check_not_date, is_like_date
from pyesdb.model.errors import PyesdbError
from pyesdb.model.results import StoreInfo
from pyesdb.model.summaries import describe_rewrite
from pyesdb.model.wording import plural
from pyesdb.server.console import filter_line, formats, setting_fields
from pyesdb.server.console.forms import check_started_here
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.pages.backups import FROZEN_FIELD
from pyesdb.server.console.pages.progress import report_progress
from pyesdb.server.console.retention_changes import (
    RETENTION_SETTINGS,
    changes_limits,
    confirm_limits,
    get_limits,
)
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import Visit, attempt
from pyesdb.server.gateway import backups


def _settings_url(visit: Visit) -> str:
    return visit.url("/stores/{store}/settings")


async def _load_store_info(visit: Visit) -> StoreInfo:
    return await visit.handle.administer(a.DescribeStore(visit.store_id))


async def _describe_store(visit: Visit) -> str:
    """Return the store's id with its event count, which is omitted for a failed store."""
    stats = await attempt(visit.store.stats())
    is_known = not isinstance(stats, PyesdbError)
    return visit.store_id + (f" with its {plural(stats.events, 'event')}" if is_known else "")


@page("/stores/{store}/settings")
async def show_settings(visit: Visit) -> View:
    """Show usage against each limit, each setting with its source, and the replicas."""
    listing = await attempt(visit.handle.administer(m.ListStoreRows(store_id=visit.store_id)))
    cluster = None
    if visit.options.nodes and visit.may("admin"):
        cluster = await attempt(visit.handle.administer(a.DescribeCluster(visit.store_id)))
    return await store_view(
        visit,
        "settings.html",
        row=None if isinstance(listing, PyesdbError) else next(iter(listing.stores), None),
        cluster=cluster,
        table=select_settings(is_cluster=bool(visit.options.nodes)),
        spell=setting_fields.format_value,
    )


@action("/stores/{store}/settings/edit", needs="manage")
async def edit_setting(visit: Visit) -> ActionForm:
    """Change a single setting, so that the form cannot undo concurrent changes to others."""
    name, info = visit.choice("name", *BY_NAME, "template"), await _load_store_info(visit)
    if name == "template":
        names = dict.fromkeys(filter(None, [info.template, *await visit.db.templates()]))
        choices = {"": "None"} | {template: template for template in names}
        field = Field(name, name, info.template or "", choices=choices)
        about = "A template supplies the settings that the store does not set itself."
    else:
        value, is_own = getattr(info.config, name), info.config.origin(name) == "store"
        field = setting_fields.build_field(name, value if is_own else None)
        field = field._replace(
            placeholder="" if is_own else setting_fields.to_input_text(name, value)
        )
        about = "Leave the field empty to use the value of the template, the server or the default."
        if name in RETENTION_SETTINGS:
            about += " Older events are hidden. After raising the limit, recover each stream."

    async def submit(form: Form) -> ActionResult:
        value = form.text(name) or None if name == "template" else setting_fields.parse(form, name)
        change: Any = {name: value}
        if changes_limits(change):
            await _confirm_limits(visit, form, info, change)
        await visit.db.update_store(visit.store_id, **change)
        return ActionResult(f"Saved the setting {name}.", _settings_url(visit))

    return ActionForm(
        f"Edit {name} of {visit.store_id}", about, "Save", submit, _settings_url(visit), [field]
    )


async def _confirm_limits(
    visit: Visit, form: Form, info: StoreInfo, change: dict[str, Any]
) -> None:
    """Ask before a stricter limit applies, including one from a template or the server."""
    template = change.get("template", info.template)
    inherited = dict((await visit.db.templates()).get(template or "", {}))
    before = get_limits(info.config)
    after = dict(before)
    for name in RETENTION_SETTINGS:
        origin = info.config.origin(name)
        inherits_now = name in change if origin == "store" else template != info.template
        if change.get(name) is not None:
            after[name] = change[name]
        elif inherits_now and name in inherited:
            after[name] = inherited[name]
        elif inherits_now and origin in ("store", "template"):
            del after[name]
    confirm_limits(form, before, after, f"each stream of {visit.store_id}")


@action("/stores/{store}/freeze", needs="manage")
async def freeze_store(visit: Visit) -> ActionForm:
    """Make a store read-only."""

    async def submit(_: Form) -> ActionResult:
        await visit.db.freeze_store(visit.store_id)
        return ActionResult("Froze the store.", _settings_url(visit))

    title = f"Freeze {await _describe_store(visit)}?"
    about = "It refuses appends and acknowledgements until you thaw it. Reads continue to work."
    return ActionForm(title, about, "Freeze", submit, _settings_url(visit))


@action("/stores/{store}/thaw", needs="manage")
async def thaw_store(visit: Visit) -> ActionForm:
    """Make a frozen store writable."""

    async def submit(_: Form) -> ActionResult:
        await visit.db.thaw_store(visit.store_id)
        return ActionResult("Thawed the store.", _settings_url(visit))

    about = "It accepts changes again."
    return ActionForm(f"Thaw {visit.store_id}?", about, "Thaw", submit, _settings_url(visit))


@action("/stores/{store}/copy", needs="manage")
async def copy_store(visit: Visit) -> ActionForm:
    """Copy a store, or a part of it, into a new store."""

    async def submit(form: Form) -> ActionResult:
        target = form.required("id").strip()
        as_of = form.position_or_time("as_of")
        if is_like_date(as_of):
            check_not_date(as_of, (await visit.db.store(visit.store_id).stats()).position)
        with report_progress(visit) as report:
            await visit.db.copy_store(
                visit.store_id,
                target,
                select=filter_line.selector(filter_line.parse(form.text("q"))),
                as_of=as_of,
                frozen=bool(form.text("frozen")),
                on_progress=report,
            )
        address = visit.url("/stores/{store}", store=target)
        return ActionResult(f"Copied {visit.store_id} to {target}.", address)

    fields = [
        Field("id", "Id of the new store", required=True, placeholder=f"{visit.store_id}-copy"),
        Field("q", "Filter", hint="For example stream:order-*. Empty: all events."),
        Field("as_of", "As of", hint=f"A position, or a time ({visit.zone}). Empty: now."),
        FROZEN_FIELD,
    ]
    about = "This store stays in use and unchanged. A large store can take minutes."
    title = f"Copy {await _describe_store(visit)}"
    return ActionForm(title, about, "Copy store", submit, _settings_url(visit), fields)


@page("/stores/{store}/backup")
async def download_backup(visit: Visit) -> Response:
    """Send a backup. It changes nothing, so it also works in a read-only console."""
    check_started_here(visit)
    return await backups.download(visit.request.scope, visit.handle, visit.store_id)


@page("/stores/{store}/verify")
async def verify_store(visit: Visit) -> View:
    """Check the file of a store. Leaving the page cancels the check."""
    check_started_here(visit)
    with report_progress(visit) as report:
        return View("verified.html", result=await visit.store.verify(on_progress=report))


@action("/stores/{store}/scavenge", needs="manage")
async def scavenge_store(visit: Visit) -> ActionForm:
    """Remove the hidden events of a store."""

    async def submit(form: Form) -> ActionResult:
        rewrite = True if form.text("rewrite") else None
        with report_progress(visit) as report:
            result = await visit.store.scavenge(on_progress=report, rewrite=rewrite)
        freed = formats.size(max(0, result.bytes))
        message = f"Removed {plural(result.events, 'event')}, and freed {freed}."
        if result.kept_by_backup:
            message += " The bucket keeps the store's past; you can erase it under Backups."
        entry = "StoreScavenged", dict[str, object](events=result.events)
        return ActionResult(message, _settings_url(visit), audit=entry, warnings=result.warnings)

    hint = "It leaves no trace of the removed events. A small file is always rewritten."
    listing = await attempt(visit.handle.administer(m.ListStoreRows(store_id=visit.store_id)))
    if isinstance(listing, m.StoreList) and listing.stores:
        hint += f" {describe_rewrite(listing.stores[0].file_bytes)}"
    return ActionForm(
        f"Scavenge {visit.store_id}?",
        "This permanently removes the events that a deletion, a truncation or a retention limit "
        "has hidden. The store stays in use. A large store can take minutes.",
        "Scavenge",
        submit,
        _settings_url(visit),
        [Field("rewrite", "Rewrite the file", hint=hint, kind="checkbox")],
        is_dangerous=True,
    )


@action("/stores/{store}/remove", needs="manage")
async def remove_store(visit: Visit) -> ActionForm:
    """Move a store to the trash. If its setting `trash_keep` is 0, this erases the store."""
    keep_s = (await _load_store_info(visit)).config.trash_keep

    async def submit(_: Form) -> ActionResult:
        await visit.db.remove_store(visit.store_id)
        offer = ("Recover", visit.url("/trash/recover", id=visit.store_id)) if keep_s else None
        return ActionResult(f"Removed the store {visit.store_id}.", visit.url("/"), offer)

    consequence = (
        f"You can recover it from the trash for {formats.duration(keep_s, 2)}."
        if keep_s
        else "Its setting trash_keep is 0, so it cannot be recovered."
    )
    return ActionForm(
        f"Remove {await _describe_store(visit)}?",
        f"All calls to this store fail from now on. {consequence}",
        "Remove store",
        submit,
        _settings_url(visit),
        is_dangerous=True,
        name_to_type="" if keep_s else visit.store_id,
        subject=keep_s,
    )
