"""The form that redacts an event, or all events of a filter. It shows a preview first."""

from functools import partial

import msgspec

from pyesdb.model.errors import RequestError
from pyesdb.model.formats.json_text import explain_malformed
from pyesdb.model.summaries import describe_redaction, format_preview
from pyesdb.server.console import filter_line
from pyesdb.server.console.pages.progress import report_progress
from pyesdb.server.console.panel import read_event_at
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, action
from pyesdb.server.console.terms import CHECKBOXES
from pyesdb.server.console.visit import Visit


@action("/stores/{store}/event/redact", needs="manage")
async def redact(visit: Visit) -> ActionForm:
    """Replace values inside the event at the parameter `position`."""
    event = await read_event_at(visit, visit.number("position") or 0)
    event_url = visit.url("/stores/{store}/event", position=event.position)

    async def submit(form: Form) -> ActionResult:
        selector = filter_line.selector(filter_line.parse(form.text("q")))
        with report_progress(visit) as report:
            run = partial(
                visit.store.redact,
                event.position if selector is None else selector,
                data=_parse_values(form, "data"),
                metadata=_parse_values(form, "metadata"),
                whole_data=form.text("whole_data").strip().encode() or None,
                reason=form.required("reason"),
                keep_snapshots=bool(form.text("keep_snapshots")),
                missing_ok=bool(form.text("missing_ok")),
                elsewhere_ok=bool(form.text("elsewhere_ok")),
                on_progress=report,
            )
            preview = await run(dry_run=True)
            consequence = " ".join((describe_redaction(preview, dry_run=True), *preview.warnings))
            if not preview.events:
                raise RequestError(f"Nothing was changed. {consequence}")
            inputs = [form.text(field.name) for field in fields]
            form.confirm(consequence, "\n".join(format_preview(preview)), inputs)
            return ActionResult(describe_redaction(await run(), dry_run=False), event_url)

    fields = [
        Field(
            "data", "New values in the data", kind="area", rows=2, is_half=True,
            placeholder='{"customer.email": "***"}',
        ),
        Field(
            "metadata", "New values in the metadata", kind="area", rows=2, is_half=True,
            placeholder='{"user": null}',
        ),
        Field("whole_data", "Or the whole new data", hint="Only without a filter.", is_half=True),
        Field(
            "q", "Filter", placeholder=filter_line.format_term("stream", event.stream),
            hint="Redacts all matching events instead of this one.", is_half=True,
        ),
        Field("reason", "Reason", required=True, hint="The audit keeps it, so name no person."),
        Field("keep_snapshots", CHECKBOXES["keep_snapshots"], kind="checkbox"),
        Field("missing_ok", CHECKBOXES["allow_missing"], kind="checkbox"),
        Field("elsewhere_ok", CHECKBOXES["elsewhere_ok"], kind="checkbox"),
    ]  # fmt: skip
    about = "This replaces values by their paths. Only a restore undoes it. You see a preview."
    if not (await visit.store.info()).config.allow_redaction:
        about = "This store does not allow redaction yet. Turn on allow_redaction in its settings."
    title = f"Redact the event at position {event.position:,}?"
    return ActionForm(
        title, about, "Redact", submit, event_url, fields, is_dangerous=True, is_wide=True
    )


def _parse_values(form: Form, name: str) -> dict[str, msgspec.Raw]:
    text = form.text(name).strip().encode() or b"{}"
    try:
        return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise RequestError(
            f"The new values in the {name} must be a JSON object with paths as its keys. Nothing "
            f"was changed: {explain_malformed(text, error)}."
        ) from None
