"""The forms that redact events and erase a person."""

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.server.console import Browser

pytestmark = pytest.mark.slow


def test_only_the_previewed_redaction_runs(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    store.append("a", [NewEvent("Named", {"name": "Ada", "note": "<b>"}) for _ in range(2)])
    address = admin.get(f"/stores/{store.id}/event?position=1").link("Redact…")
    values = {"data": '{"name": "***"}', "reason": "ticket 7"}
    assert "allow_redaction" in admin.act(address, **values).errors[0]
    admin.act(f"/stores/{store.id}/settings/edit?name=allow_redaction", allow_redaction="true")
    for data, cause in ("name", "JSON object"), ('{"nmae": 0}', "data.nmae"):
        assert cause in admin.act(address, **values | {"data": data}).errors[0]

    page = admin.act(address, **values)
    assert '{"name":"***","note":"<b>"}' in page.one("#preview").text
    page = admin.submit(page, q="stream:a", confirmed=page.one("#confirmed")["value"])
    assert "would redact 2 of 2" in page.one("#consequence").text
    assert not any(event.redacted for event in store.read("a"))

    page = admin.submit(page, confirmed=page.one("#confirmed")["value"])
    assert page.one("#message").text.startswith("Redacted 2 of 2")
    assert "Redacted" in page.one(".facts").text
    assert "ticket 7" in admin.get(f"/stores/{store.id}/audit").text
    created, *_, finished = db.audit(store_id=store.id)
    assert finished.metadata["actor"]["user"] == created.metadata["actor"]["user"]


def test_only_the_previewed_person_is_erased(admin: Browser, store: pyesdb.Store) -> None:
    for stream in "a", "<b>7", "other":
        store.append(stream, NewEvent("Named", {"id": 7, "name": "Ada"}))
    address = admin.get(f"/stores/{store.id}/settings").link("Erase a person…")
    fields = '[{"type": "Named", "person": "id", "personal": {"name": ""}}]'
    values = {"person": "7", "fields": fields, "reason": "ticket 8"}
    for wrong, cause in ("[", "JSON array"), (fields.replace('"name"', '"nmae"'), "nmae"):
        assert cause in admin.act(address, **values | {"fields": wrong}).errors[0]

    page = admin.act(address, **values)
    assert "remove 0 events, and redact 3" in page.one("#consequence").text
    page = admin.submit(page, streams="<b>7\r\n", confirmed=page.one("#confirmed")["value"])
    assert "Stream <b>7: 1 event" in page.one("#preview").text
    assert store.exists("<b>7")

    page = admin.submit(page, confirmed=page.one("#confirmed")["value"])
    assert page.one("#message").text.startswith("The person is erased")
    assert [event.json()["name"] for event in store.read_all(hidden=True)] == ["", ""]
    assert "ticket 8" in admin.get(f"/stores/{store.id}/audit").text


def test_a_person_whose_events_were_scavenged_is_recorded_after_a_preview(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("a", NewEvent("Named", {"id": 7, "name": "Ada"}))
    store.delete_stream("a")
    store.scavenge()
    fields = '[{"type": "Named", "person": "id", "personal": {"name": ""}}]'
    page = admin.act(f"/stores/{store.id}/erase-person", person="7", fields=fields, reason="asked")
    assert "would be recorded" in page.one("#consequence").text
    page = admin.submit(page, confirmed=page.one("#confirmed")["value"])
    assert "restores will repeat it" in page.text


def test_a_person_is_erased_in_a_copy_on_request(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    store.append("person-7", NewEvent("Named"))
    copy = db.copy_store(store.id, f"{store.id}-copy", frozen=True)
    address = f"/stores/{store.id}/erase-person"
    values = {"person": "7", "streams": "person-7", "reason": "asked"}
    assert "under Copies" in admin.act(address, **values).errors[0]
    page = admin.act(address, **values, copies="erase")
    assert copy.id in page.one("#preview").text
    admin.submit(page, confirmed=page.one("#confirmed")["value"])
    assert not list(copy.read_all(hidden=True))
