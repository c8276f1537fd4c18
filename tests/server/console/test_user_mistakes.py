"""Forms that catch a slip, the restore of a backup, and the audit of actions inside a store."""

import os

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from tests.support.server.console import Browser, Page, browser, fields_of
from tests.support.server.http import HttpServer

pytestmark = pytest.mark.slow


@pytest.fixture
def base(store: pyesdb.Store) -> str:
    store.append("ada-1", [NewEvent("Placed"), NewEvent("Paid"), NewEvent("Shipped")])
    return f"/stores/{store.id}"


def park_first(store: pyesdb.Store, name: str) -> None:
    store.save_subscription(name, select.everything)
    with store.consume(name) as consumer:
        consumer.nack(next(consumer), "park", reason="No address.")


# -- retention


@pytest.mark.parametrize("age", ["6m", "6 M", "1d 6m", "6 months", "1y"])
def test_months_are_not_mistaken_for_minutes(admin: Browser, base: str, age: str) -> None:
    for form in (
        f"{base}/settings/edit?name=max_age",
        f"{base}/stream/retention?name=ada-1",
        "/access/template",
    ):
        assert "such as 180d" in admin.act(form, name="plan", max_age=age).errors[0]


def test_a_limit_that_hides_events_is_saved_only_with_the_confirmed_value(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    address = f"{base}/settings/edit?name=max_age"
    page = admin.submit(admin.act(address, max_age="180d"))  # the box is not ticked
    assert store.info().config.max_age is None
    assert "older than 180 days" in page.one("#consequence").text
    page = admin.confirm(page, max_age="PT6M")
    assert store.info().config.max_age is None
    assert "older than 6 minutes" in page.one("#consequence").text
    admin.confirm(page)
    assert store.info().config.max_age == 360
    admin.act(address, max_age="1h")  # a higher limit hides nothing
    assert store.info().config.max_age == 3600


def test_an_inherited_limit_needs_confirmation_too(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    def warning(address: str, **values: str) -> str:
        return admin.act(address, **values).one("#consequence").text

    db.save_template(store.id, max_count=2)
    assert "newest 2 events" in warning(f"{base}/settings/edit?name=template", template=store.id)
    db.update_store(store.id, template=store.id, max_count=5)
    assert "newest 2 events" in warning(f"{base}/settings/edit?name=max_count", max_count="")
    assert "newest 1 event " in warning(f"/access/template?name={store.id}", max_count="1")
    store.set_stream_metadata("ada-1", max_count=9)
    assert "newest 5 events" in warning(f"{base}/stream/retention?name=ada-1", max_count="")
    assert store.stream_info("ada-1").count == 3
    db.remove_template(store.id)


def test_an_inherited_max_count_is_said_to_wait_for_the_next_append(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    page = admin.act(f"{base}/settings/edit?name=max_count", max_count="1")
    assert "from the stream's next append on" in page.one("#consequence").text
    admin.confirm(page)
    heading = admin.get(f"{base}/stream?name=ada-1").one("#heading").text
    assert "from its next append on" in heading

    page = admin.act(f"{base}/stream/retention?name=ada-1", max_count="2")  # above the store's
    assert "newest 2 events in ada-1, now and" in page.one("#consequence").text
    assert store.stream_info("ada-1").count == 3
    admin.confirm(page)
    assert "next append" not in admin.get(f"{base}/stream?name=ada-1").one("#heading").text


# -- pasted names


@pytest.mark.parametrize("blank", [" ", "\t", "\u00a0", "\u200b"])
def test_pasted_spaces_are_removed(admin: Browser, store: pyesdb.Store, blank: str) -> None:
    admin.act(f"/stores/{store.id}/append", stream=f"{blank}a b{blank}", type=f"Paid{blank}")
    admin.act(f"/stores/{store.id}/new-subscription", name=f"mail{blank}")
    assert [(event.stream, event.type) for event in store.read_all()] == [("a b", "Paid")]
    assert store.subscription_info("mail").lag == 1


def test_a_stored_name_keeps_its_spaces(admin: Browser, store: pyesdb.Store) -> None:
    store.append("a ", NewEvent(" T"))
    admin.act(f"/stores/{store.id}/append?like=1")
    assert [event.type for event in store.read("a ")] == [" T", " T"]


# -- restoring


def restore(user: Browser, store_id: str, content: bytes) -> Page:
    response = user.client.post(
        "/restore",
        data=fields_of(user.get("/restore").one(".sheet")) | {"id": store_id},
        files={"file": ("shop.backup", content)},
        headers={"origin": user.origin},
        follow_redirects=True,
    )
    return Page(response)


def test_a_restore_needs_a_complete_backup_and_an_unused_id(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    store.append("scans", [NewEvent("Scanned", os.urandom(900_000)) for _ in range(3)])
    token = operations.add_token(db, "restorer", stores=[f"{store.id}*"], may=["manage"])
    target, before = f"{store.id}-again", set(db.list_stores())
    with browser(server.port, token) as user:
        backup = user.client.get(f"{base}/backup").content
        assert restore(user, store.id, backup).status == 409
        assert restore(user, "foreign", backup).status == 403
        for content in (b"", b"text", backup[:-5000]):
            assert restore(user, target, content).status == 400
        assert "has no file" in user.act("/restore", id=target).errors[0]
        assert set(db.list_stores()) == before
        assert "Restored" in restore(user, target, backup).one("#message").text
    assert [e.data for e in db.store(target).read_all()] == [e.data for e in store.read_all()]


# -- the audit


def test_the_audit_records_each_destructive_action_without_stream_names(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    park_first(store, "ada-mail")
    store.record_snapshot("Order", "ada-1", 2, {})
    admin.act(f"{base}/subscription/discard?name=ada-mail")
    admin.act(f"{base}/subscription/reset?name=ada-mail", after="end", typed_name="ada-mail")
    admin.act(f"{base}/snapshot/delete?source=Order&stream=ada-1&version=2")
    admin.confirm(admin.act(f"{base}/stream/retention?name=ada-1", max_count="2"))
    admin.act(f"{base}/stream/truncate?name=ada-1", version="2")
    admin.act(f"{base}/stream/delete?name=ada-1")
    shown = admin.get(f"{base}/audit").text
    assert (shown.count("stream ada-1"), shown.count("subscription ada-mail")) == (4, 2)
    admin.act(f"{base}/subscription/remove?name=ada-mail")
    for typed in ("wrong", "ada-1"):
        admin.act(f"{base}/stream/tombstone?name=ada-1", typed_name=typed)
    admin.act(f"{base}/scavenge")
    entries = list(db.audit(store_id=store.id))[2:]
    assert [entry.type for entry in entries] == [
        "ParkedEventsDiscarded", "SubscriptionReset", "SnapshotDeleted", "StreamRetentionChanged",
        "StreamTruncated", "StreamDeleted", "SubscriptionRemoved", "StreamsErased",
        "StreamTombstoned", "StoreScavenged",
    ]  # fmt: skip
    assert {entry.metadata["actor"]["user"] for entry in entries} == {"admin"}
    assert not any(b"ada-" in entry.data for entry in entries)
    assert "ada-" not in admin.get(f"{base}/audit").text


def test_a_stream_recovery_shows_what_was_lost_and_is_audited_once(
    server: HttpServer, admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    page = f"{base}/stream?name=ada-1"
    store.truncate_stream("ada-1", before_version=1)
    admin.act(admin.get(page).link("Recover…"))
    store.record_snapshot("Order", "ada-1", 2, {})
    store.delete_stream("ada-1")
    token = operations.add_token(db, "no-manager", stores=[store.id], may=["read", "write"])
    with browser(server.port, token) as user:
        assert "Recover…" not in user.get(page).text
    result = admin.act(admin.get(page).link("Recover…"))
    assert "lost 1 snapshot" in result.one(".sheet").one(".banner").text
    assert store.stream_info("ada-1").first_version == 0
    shown = admin.get(f"{base}/audit").text
    assert (shown.count("Stream recovered"), shown.count("stream ada-1")) == (2, 2)
    store.delete_stream("ada-1")
    store.scavenge()
    assert "Recover…" not in admin.get(page).text
    assert "scavenge" in admin.act(f"{base}/stream/recover?name=ada-1").errors[0]


def test_only_the_readers_of_a_store_see_its_audit_entries(
    server: HttpServer, admin: Browser, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    admin.act(f"{base}/stream/delete?name=ada-1")
    for store_id in (store.id, "none"):
        token = operations.add_token(db, f"auditor-{store_id}", stores=[store_id], may=["read"])
        with browser(server.port, token) as user:
            assert ("Stream deleted" in user.get("/audit").text) == (store_id == store.id)


@pytest.mark.long
def test_the_audit_entries_of_a_writer_are_rate_limited(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store, base: str
) -> None:
    store.save_subscription("mail", select.everything)
    token = operations.add_token(db, "resetter", stores=[store.id], may=["read", "write"])
    address = f"{base}/subscription/reset?name=mail"
    with browser(server.port, token) as user:
        fields = fields_of(user.get(address).one(".sheet")) | {
            "after": "end",
            "typed_name": "mail",
        }
        responses = (
            user.client.post(
                address,
                data=fields | {"idempotency_key": str(number)},
                headers={"origin": user.origin},
            )
            for number in range(1001)
        )
        assert [response.status_code for response in responses] == [303] * 1000 + [429]
    assert sum(entry.type == "SubscriptionReset" for entry in db.audit(store_id=store.id)) == 1000


# -- lag


def test_pages_count_the_events_that_a_parked_event_blocks(
    admin: Browser, store: pyesdb.Store, base: str
) -> None:
    park_first(store, "held")
    assert store.subscription_info("held").lag == 0
    for address in (base, f"{base}/subscriptions", f"{base}/subscription?name=held"):
        assert admin.get(address).one(".blocked").text == "+ 2 blocked"
    store.replay_parked("held")
    assert admin.get(base).all(".blocked") == []
