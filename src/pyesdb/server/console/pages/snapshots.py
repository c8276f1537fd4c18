"""The snapshots of a store: their list, one snapshot, and its deletion."""

from starlette.responses import Response

from pyesdb.model.calls import browsing as b
from pyesdb.model.results import Snapshot, stored_metadata
from pyesdb.server.console import audit_log
from pyesdb.server.console.forms import check_started_here
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.routes import ActionForm, ActionResult, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt


@page("/stores/{store}/snapshots")
async def list_snapshots(visit: Visit) -> View:
    """Show one page of snapshots, by stream."""
    after = None
    if visit.text("after"):
        after = visit.text("after"), visit.text("source"), visit.number("version") or 0
    query = b.SnapshotRows(None, visit.text("q") or None, after, PAGE_ROWS)
    return await store_view(visit, "snapshots.html", found=await attempt(visit.ask(query)))


async def _read_snapshot(visit: Visit) -> Snapshot:
    key = visit.required("source"), visit.required("stream"), visit.number("version")
    return await visit.store.read_snapshot(*key)


@page("/stores/{store}/snapshot")
async def show_snapshot(visit: Visit) -> View:
    """Show the state that a snapshot holds."""
    snapshot = await _read_snapshot(visit)
    return View("snapshot.html", snapshot=snapshot, metadata=stored_metadata(snapshot))


@page("/stores/{store}/snapshot/data")
async def download_data(visit: Visit) -> Response:
    """Send the data of a snapshot, byte for byte."""
    check_started_here(visit)
    snapshot = await _read_snapshot(visit)
    name = f"{visit.store_id}-snapshot-{snapshot.version}"
    headers = {"content-disposition": f'attachment; filename="{name}"'}
    return Response(snapshot.data, 200, headers, "application/octet-stream")


@action("/stores/{store}/snapshot/delete", needs="write")
async def delete_snapshot(visit: Visit) -> ActionForm:
    """Delete one snapshot."""
    snapshot, back = await _read_snapshot(visit), visit.url("/stores/{store}/snapshots")

    async def submit(_: Form) -> ActionResult:
        data = await audit_log.stream(visit, snapshot.stream, version=snapshot.version)
        await visit.store.delete_snapshot(snapshot.source, snapshot.stream, snapshot.version)
        return ActionResult("Deleted the snapshot.", back, audit=("SnapshotDeleted", data))

    return ActionForm(
        f"Delete the snapshot of {snapshot.stream} at version {snapshot.version:,}?",
        "Its state must then be computed from the events again. If some of these events are "
        "hidden, the state is lost.",
        "Delete snapshot",
        submit,
        back,
        is_dangerous=True,
        subject=(snapshot.version, snapshot.created),
    )
