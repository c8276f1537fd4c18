"""The continuous backup of a store: its window, a restore to a time, and erasure."""

from pyesdb.api.aio.database import async_backend_of
from pyesdb.api.erasing import count_erasures
from pyesdb.api.purging import explain_bucket
from pyesdb.model.calls import administration as a
from pyesdb.model.continuous_backup import (
    SET_BACK_EFFECTS,
    BackupStatus,
    BackupWindow,
    Undo,
    check_undo,
)
from pyesdb.model.errors import Corrupt, InvalidConfig, NewerFormat, RequestError
from pyesdb.model.names import check_store_id
from pyesdb.model.wording import plural
from pyesdb.server.console import formats
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.pages.progress import report_progress
from pyesdb.server.console.routes import (
    ActionForm,
    ActionResult,
    ConfirmationRequired,
    Field,
    Form,
    View,
    action,
    page,
)
from pyesdb.server.console.terms import CHECKBOXES
from pyesdb.server.console.visit import Visit, attempt

FROZEN_FIELD = Field(
    "frozen",
    "Freeze the new store",
    value=True,
    hint="Otherwise workers may repeat its deadlines and effects. You can thaw it in its settings.",
    kind="checkbox",
)
REPLACE_FIELD = Field(
    "replace",
    "Replace the store that has this id",
    hint="It moves to the trash, and consumers repeat what they have handled since the backup.",
    kind="checkbox",
)
UNDO_FIELDS = (
    Field(
        "undo_erasures",
        CHECKBOXES["undo_erasures"],
        hint="Otherwise later erasures and redactions are repeated.",
        kind="checkbox",
    ),
    Field(
        "undo_streams",
        "Or only these erased streams",
        hint="One on each line.",
        kind="area",
        rows=2,
    ),
)


def read_undo(form: Form) -> Undo:
    """Read `UNDO_FIELDS`."""
    names = [name for line in form.text("undo_streams").splitlines() if (name := line.strip())]
    if names and form.text("undo_erasures"):
        raise RequestError("Bring back either everything or the named streams, not both.")
    return bool(form.text("undo_erasures")) or check_undo(names)


async def backup_status(visit: Visit) -> BackupStatus | None:
    """Return the state of shipping, or None if the user may not see that state."""
    return await visit.handle.administer(a.DescribeBackup()) if visit.may("admin") else None


async def _list_backup_windows(visit: Visit) -> list[BackupWindow] | None:
    """Return the windows of all stores that have had this id, or None if there is no bucket."""
    try:
        return await visit.handle.administer(a.ListBackupWindows(visit.store_id))
    except InvalidConfig:
        if (status := await backup_status(visit)) and status.url:
            raise
        return None


@page("/stores/{store}/backups")
async def show_backups(visit: Visit) -> View:
    """Show the times to which a store can be restored. Not live, as it reads the bucket."""
    visit.handle.require(visit.store_id, "manage")
    windows, status = await attempt(_list_backup_windows(visit)), await backup_status(visit)
    return await store_view(visit, "backups.html", windows=windows, backup=status)


async def _confirm_set_back(visit: Visit, form: Form, request: a.RestoreToTime) -> None:
    """Let the user confirm the time. The count is only shown, because a busy store changes it."""
    if request.at is None:
        raise RequestError("Nothing was changed. Enter the time to which the store goes back.")
    form.pin("at", formats.timestamp(request.at, form.zone))
    consequence = f"{request.as_} goes back to {formats.moment(request.at, form.zone, exact=True)}."
    try:
        form.confirm(consequence, inputs=[form.text("at"), repr(request.undo_erasures)])
    except ConfirmationRequired as unconfirmed:
        dry_run = a.PlanRestoreToTime(
            request.store_id, request.at, request.as_, request.replace, request.undo_erasures
        )
        plan = await visit.handle.administer(dry_run)
        undone = "all later events" if plan.undone is None else plural(plan.undone, "event")
        effects = f"That was {formats.ago(request.at)}. This undoes {undone}."
        unconfirmed.consequence = " ".join(
            (consequence, effects, plan.erasures.describe(), *plan.warnings)
        )
        raise


@action("/stores/{store}/backups/restore", needs="manage")
async def restore_to_time(visit: Visit) -> ActionForm:
    """Restore this store to a point in time, as a new store or in place of a store."""

    async def submit(form: Form) -> View:
        target = check_store_id(form.trimmed("id"))
        kind = a.RestoreToTimeFrozen if form.text("frozen") else a.RestoreToTime
        replace = bool(form.text("replace"))
        undo = read_undo(form)
        request = kind(visit.store_id, form.time("at"), target, replace, undo, not kind.FROZEN)
        try:
            if request.replace:
                await _confirm_set_back(visit, form, request)
            with report_progress(visit) as report:
                restored = await visit.handle.administer(request, report)
        except (Corrupt, NewerFormat) as error:  # a proxy may replace a page with a status of 5xx
            raise RequestError(*error.args) from None
        erasures = await count_erasures(async_backend_of(visit.db), target)
        return View(
            "restored.html",
            restored=restored,
            erasures=erasures.describe(),
            is_frozen=kind.FROZEN,
            is_replaced=request.replace,
        )

    store_id = visit.store_id
    back = visit.url("/stores/{store}/backups")
    now = f"{formats.to_zone(formats.now(), visit.zone):%Y-%m-%d %H:%M:%S}"
    time = Field("at", "Time", hint=f"In {visit.zone}. Empty: the latest time.", placeholder=now)
    if visit.text("replace"):
        fields = [
            time._replace(hint=f"In {visit.zone}.", required=True),
            Field("id", "", store_id, kind="hidden"),
            Field("replace", "", "yes", kind="hidden"),
            *UNDO_FIELDS,
        ]
        about = (
            "The store gets the events of that time, but keeps its settings. The present store "
            f"moves to the trash for at least a day. {SET_BACK_EFFECTS}"
        )
        title = f"Set {store_id} back to a time?"
        return ActionForm(
            title, about, "Set back", submit, back, fields, is_dangerous=True, name_to_type=store_id
        )
    target = Field("id", "Id of the new store", f"{store_id}-before", required=True)
    about = (
        "The new store has the events, subscriptions and settings of that time. This store stays "
        "in use and unchanged. A large store can take minutes."
    )
    title = f"Restore {store_id} to a time"
    return ActionForm(
        title, about, "Restore", submit, back, [time, target, FROZEN_FIELD, *UNDO_FIELDS]
    )


@action("/stores/{store}/backups/erase", needs="manage")
async def erase_backups(visit: Visit) -> ActionForm:
    """Delete a store's backup history from the bucket."""
    store_id, back = visit.store_id, visit.url("/stores/{store}/backups")

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.EraseBackups(store_id))
        if await attempt(visit.handle.administer(a.FinishBackupErasure(store_id))) is True:
            return ActionResult(f"The bucket has no earlier data of {store_id}.", back)
        text = "The erasure is recorded. A bucket may still have the data."
        reasons = await explain_bucket(async_backend_of(visit.db), store_id)
        return ActionResult(text, back, warnings=reasons)

    return ActionForm(
        f"Erase the past of {store_id} from the bucket?",
        "The bucket keeps only the store's current state, so scavenge first. No earlier time can "
        "be restored afterwards. Removed stores that had this id lose all their backups.",
        "Erase",
        submit,
        back,
        is_dangerous=True,
        name_to_type=store_id,
    )
