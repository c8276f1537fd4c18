"""The form that erases a person. It shows a preview first."""

from functools import partial

import msgspec

from pyesdb.model.errors import NotFound, RequestError
from pyesdb.model.formats.json_text import explain_malformed
from pyesdb.model.summaries import describe_erasure, describe_unknown_person
from pyesdb.server.console.pages.progress import report_progress
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, action
from pyesdb.server.console.terms import CHECKBOXES
from pyesdb.server.console.visit import Visit

_FIELDS = [
    Field("person", "The person's id", required=True, is_half=True),
    Field("reason", "Reason", required=True, hint="The audit keeps it.", is_half=True),
    Field("streams", "The person's streams", hint="One on each line.", kind="area", rows=2),
    Field(
        "fields",
        "Personal fields in other events",
        hint="For each event type: the path of the id, and the new values.",
        kind="area",
        rows=3,
        placeholder='[{"type": "Issued", "person": "buyer.id", "personal": {"buyer.email": ""}}]',
    ),
    Field(
        "copies",
        "Copies",
        hint="Stores under other ids that got the person's events from this one.",
        choices={"": "Refuse if there are any", "erase": "Erase there too", "keep": "Leave them"},
    ),
    Field("keep_snapshots", CHECKBOXES["keep_snapshots"], kind="checkbox"),
    Field("missing_ok", CHECKBOXES["allow_missing"], kind="checkbox"),
    Field("elsewhere_ok", CHECKBOXES["elsewhere_ok"], kind="checkbox"),
]


@action("/stores/{store}/erase-person", needs="manage")
async def erase_person(visit: Visit) -> ActionForm:
    """Erase a person's streams, and their fields in other events."""
    settings_url = visit.url("/stores/{store}/settings")

    async def submit(form: Form) -> ActionResult:
        with report_progress(visit) as report:
            run = partial(
                visit.store.erase_person,
                form.required("person"),
                streams=[
                    name for line in form.text("streams").splitlines() if (name := line.strip())
                ],
                fields=_parse_fields(form),
                reason=form.required("reason"),
                keep_snapshots=bool(form.text("keep_snapshots")),
                missing_ok=bool(form.text("missing_ok")),
                elsewhere_ok=bool(form.text("elsewhere_ok")),
                with_copies={"erase": True, "keep": False}.get(form.text("copies")),
                on_progress=report,
            )
            try:
                consequence, *details = describe_erasure(await run(dry_run=True), dry_run=True)
            except NotFound as error:
                consequence, *details = describe_unknown_person(error)
            inputs = [form.text(field.name) for field in _FIELDS]
            form.confirm(consequence, "\n".join(details), inputs)
            result = await run()
        message = describe_erasure(result, dry_run=False)[0]
        return ActionResult(message, settings_url, warnings=result.copies)

    return ActionForm(
        f"Erase a person from {visit.store_id}?",
        "This removes the person's streams, replaces their fields in other events, and rewrites "
        "the store's file, which pauses its writers. You see a preview first.",
        "Erase",
        submit,
        settings_url,
        _FIELDS,
        is_dangerous=True,
        is_wide=True,
    )


def _parse_fields(form: Form) -> list[dict[str, object]]:
    text = form.text("fields").strip().encode() or b"[]"
    try:
        return msgspec.json.decode(text, type=list[dict[str, object]])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise RequestError(
            "The personal fields must be a JSON array with an object for each event type. Nothing "
            f"was changed: {explain_malformed(text, error)}."
        ) from None
