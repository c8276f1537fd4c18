"""The pages of subscriptions, and what their actions do to parked events."""

from datetime import UTC, datetime, timedelta

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.operations.activity import sample
from pyesdb.worker import Worker
from tests.support.server.console import Browser, browser
from tests.support.server.http import HttpServer
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MARKUP = "\"'><blink>a/b #1?&x"


def park(store: pyesdb.Store, *reasons: str, name: str = "mail") -> str:
    """Append and park one event for each reason. Return the address of the subscription's page."""
    store.save_subscription(name, select.everything, order="none", exist_ok=True)
    store.append("order-1", [NewEvent("Placed", {}) for _ in reasons])
    with store.consume(name) as consumer:
        for reason in reasons:
            consumer.nack(next(consumer), reason=reason, action="park")
    return f"/stores/{store.id}/subscription?name={name}"


def parked(store: pyesdb.Store) -> list[int]:
    return [each.event.position for each in store.parked("mail")]


def test_a_subscription_starts_after_a_time(admin: Browser, store: pyesdb.Store) -> None:
    store.append("order-1", NewEvent("Placed", {}))
    created = store.read("order-1").to_list()[0].created.isoformat()
    admin.act(f"/stores/{store.id}/new-subscription", name="mail", after=created)
    assert store.subscription_info("mail").position == 1


def test_a_subscription_can_be_created_edited_and_removed(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("order-1", NewEvent("Placed", {}))
    new = f"/stores/{store.id}/new-subscription?q=type:Placed data.paid:true"
    values = {"name": "mail", "after": "end", "ack_timeout": "1.5s", "order": "none"}
    assert admin.act(new, **values).codes == ["invalid_config"]
    page = admin.act(new, **values, on_poison="park_event")
    info = store.subscription_info("mail")
    assert info.select == select.event_type("Placed") & select.payload({"paid": True})
    assert (info.position, info.settings.get("ack_timeout")) == (1, 1.5)
    assert [tag.text for tag in page.all(".tag")] == ["type:Placed", "data.paid:true"]

    store.update_subscription("mail", custom={"owner": MARKUP})
    assert '"owner"' in admin.act(page.link("Edit"), window="7").one("pre").text
    assert store.subscription_info("mail").settings == {**info.settings, "window": 7}
    assert "No subscriptions" in admin.act(page.link("Remove")).text
    assert store.subscriptions() == []


def test_a_subscription_can_be_created_from_the_list_of_all_stores(
    admin: Browser, store: pyesdb.Store
) -> None:
    new = admin.get("/subscriptions").link("New subscription")
    assert admin.act(new, store="no-such-store", name="mail").status == 404
    assert admin.act(new, store=store.id, name="mail").one("h1").text == "mail"
    assert store.subscription_info("mail").select == select.everything


@pytest.mark.parametrize(
    "wrong", [{"q": "kind:x"}, {"after": "-1"}, {"window": "0"}, {"ack_timeout": "soon"}]
)
def test_an_invalid_value_shows_the_form_again_with_an_error(
    admin: Browser, store: pyesdb.Store, wrong: dict[str, str]
) -> None:
    page = admin.act(f"/stores/{store.id}/new-subscription", name="mail", **wrong)
    assert (page.status, len(page.errors), page.one("#field-name")["value"]) == (400, 1, "mail")
    assert store.subscriptions() == []


def test_parked_events_are_grouped_by_reason(admin: Browser, store: pyesdb.Store) -> None:
    page = admin.get(park(store, "timeout", MARKUP, "timeout"))
    groups = page.one(".reasons").all("li")
    assert [(group.one("code").text, group.one("b").text) for group in groups] == [
        ("timeout", "2 events"),
        (MARKUP, "1 event"),
    ]
    only = admin.get(groups[0].link("timeout"))
    assert [row["id"] for row in only.all("[data-row]")] == ["event-1", "event-3"]
    assert "Parked by mail" in admin.get(only.one("#event-3").link("3")).one("#panel").text
    for address in (f"/subscriptions?q={store.id}", f"/stores/{store.id}/subscriptions"):
        (row,) = admin.get(address).all("[data-row]")
        assert row.one(".pill").text == "3 parked"


@pytest.mark.parametrize(("button", "delivered"), [("Replay", [2, 1, 3, 4]), ("Discard", [])])
def test_an_action_applies_to_one_event_a_group_or_all_parked_events(
    admin: Browser, store: pyesdb.Store, button: str, delivered: list[int]
) -> None:
    page = admin.get(park(store, "a", "b", "a", "c"))
    received: list[int] = []
    for part, title, left in (
        (page.one("#event-2"), "event 2", [1, 3, 4]),
        (page.one(".reasons").one("li"), "2 events", [4]),
        (page.one(".part"), "1 event", []),
    ):
        question = admin.get(part.link(button))
        assert question.one("h1").text.startswith(f"{button} {title} ")
        assert admin.submit(question).status == 200
        assert parked(store) == left
        with store.consume("mail") as consumer:
            for _ in range(store.subscription_info("mail").lag):
                received.append((event := next(consumer)).position)
                consumer.ack(event)
    assert received == delivered


def test_discard_all_keeps_events_that_were_parked_after_the_confirmation_was_shown(
    admin: Browser, store: pyesdb.Store
) -> None:
    question = admin.get(admin.get(park(store, "a", "a")).link("Discard all"))
    park(store, "a")
    for _ in range(2):  # a double click
        assert admin.submit(question).one("#message").text == "Discarded 2 events."
    assert parked(store) == [3]


def test_the_list_of_all_subscriptions_reports_how_many_it_omits(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    for number in range(102):
        store.save_subscription(f"many-{number:03}", select.event_type("Never"))
    store.append("s", NewEvent("Other"))
    until(lambda: "leaves out 2 subscriptions" in admin.get("/subscriptions").text)
    assert "No new matches" in admin.get(f"/stores/{store.id}/subscriptions").one("tbody").text
    assert "No new matches" in admin.get(f"/stores/{store.id}").one(".card").text
    db.remove_store(store.id, purge=True)


def test_an_action_on_events_that_are_not_parked_is_refused(
    admin: Browser, store: pyesdb.Store
) -> None:
    question = admin.get(admin.get(park(store, "a", "b")).one("#event-1").link("Discard"))
    store.replay_parked("mail", [1])
    assert "not parked" in admin.submit(question).errors[0]
    assert admin.get(f"/stores/{store.id}/subscription/discard?name=mail&group=x").status == 404
    assert parked(store) == [2]


def test_deferred_events_are_counted_and_a_reset_requires_typing_the_name(
    admin: Browser, store: pyesdb.Store
) -> None:
    address = park(store, "a")
    store.append("order-2", NewEvent("Placed", {}))
    with store.consume("mail") as consumer:
        consumer.defer(next(consumer), until=timedelta(hours=1))
    page = admin.get(address)
    assert "1 deferred" in page.one(".facts").text
    for listed in (f"/subscriptions?q={store.id}", f"/stores/{store.id}/subscriptions"):
        assert admin.get(listed).one(".deferred").text == "1"
    question = admin.get(page.link("Reset"))
    assert "1 parked event, 1 deferred event" in question.text
    assert admin.submit(question, after="0", typed_name="mial").status == 400
    assert parked(store) == [1]
    admin.submit(question, after="0", typed_name="mail")
    info = store.subscription_info("mail")
    assert (info.position, info.parked, info.deferred) == (0, 0, 0)


def test_a_schedule_shows_its_next_time_and_its_failure(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    worker = Worker(db, prefix=store.id)
    worker.schedule("billing", "0 3 * * *", after=datetime(2200, 1, 1, tzinfo=UTC))(print)
    worker.run_until_idle()
    address = f"/stores/{store.id}/subscription?name=billing"
    for page in address, f"/subscriptions?q={store.id}", f"/stores/{store.id}/subscriptions":
        assert "next in " in admin.get(page).one("main").text
    assert "--run-now" in admin.get(address).one("main").text
    store.reset_subscription("billing", after=0)
    with store.consume("billing") as consumer:
        consumer.nack(next(consumer), "park", reason="The provider is down.")
    text = admin.get(address).one("main").text
    assert "The provider is down." in text
    assert "To run a parked tick, replay it." in text
    assert "--run-now" not in text
    for page in address, f"/stores/{store.id}/subscriptions":
        row = admin.get(page).one(".schedules").text
        assert "1 Jan 2200, 03:00:00 UTC" in row
        assert "Failed, parked" in row
        assert "No worker has reported its expression." in row


def test_ticks_count_neither_in_the_chart_nor_in_the_rate(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    worker = Worker(db, prefix=store.id)
    worker.schedule("billing", "0 3 * * *", after=datetime(2200, 1, 1, tzinfo=UTC))(print)
    worker.run_until_idle()
    store.append("s", [NewEvent("T"), NewEvent("T")])
    worker.run_now("billing", store_id=store.id)
    caption = admin.get(f"/stores/{store.id}").one("figcaption").text
    assert caption.split()[0] == "2"
    assert "2 in the last 5 min" in caption

    def read_appended() -> list[int]:
        stores = sample(db).stores
        return [
            each.appended for each in stores if each.store_id == store.id and each.position == 5
        ]

    until(read_appended)
    assert read_appended() == [2]


def test_a_reader_has_no_controls_and_is_refused(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    address, base = park(store, "a"), f"/stores/{store.id}"
    before = store.subscriptions()
    token = operations.add_token(db, f"{store.id}-reader", stores=[store.id], may=["read"])
    form = {"idempotency_key": "1", "name": "other", "after": "0", "typed_name": "mail"}
    with browser(server.port, token) as reader:
        for page in (address, f"{base}/subscriptions", "/subscriptions"):
            assert reader.get(page).one("main").all("[data-dialog]") == []
        assert len(reader.get("/subscriptions").all("[data-row]")) == 1
        assert reader.post(f"{base}/new-subscription", form).status == 403
        for action in ("edit", "reset", "remove", "replay", "discard"):
            path = f"{base}/subscription/{action}?name=mail"
            assert (reader.get(path).status, reader.post(path, form).status) == (403, 403)
    assert store.subscriptions() == before


def test_only_the_readers_of_a_store_see_the_error_of_a_retry(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    store.save_subscription("mail", select.everything)
    store.append(MARKUP, NewEvent("Placed", {}))
    with store.consume("mail") as consumer:
        consumer.nack(next(consumer), reason=f"refused {MARKUP}", delay=timedelta(hours=2.5))
    address = f"/stores/{store.id}/subscription?name=mail"
    token = operations.add_token(db, f"{store.id}-reader", stores=[store.id], may=["read"])
    with browser(server.port, token) as reader:
        retry = reader.get(address).one("#retry-1")
        assert (retry.one("code").text, retry.one("b").text) == (
            f"refused {MARKUP}",
            "Attempt 2 in 2 h",
        )
        assert reader.get(retry.link(MARKUP)).one("h1").text == MARKUP
        assert "Placed" in reader.get(retry.link("Placed at 1")).one("#panel").text
    other = operations.add_token(db, f"{store.id}-other", stores=["other"], may=["manage"])
    writer = operations.add_token(db, f"{store.id}-writer", stores=[store.id], may=["write"])
    for token in (other, writer):
        with browser(server.port, token) as stranger:
            page = stranger.get(address)
            assert (page.status, "refused" in page.text) == (403, False)


def test_a_stream_shows_its_pending_deadlines(admin: Browser, store: pyesdb.Store) -> None:
    store.save_subscription(MARKUP, select.everything)
    store.append("order-1", [NewEvent("Placed", {})] * 12)
    address = f"/stores/{store.id}/stream?name=order-1"
    assert admin.get(address).one("#deadlines").text == ""
    with store.consume(MARKUP) as consumer:
        for hours in range(12, 0, -1):
            consumer.defer(next(consumer), until=timedelta(hours=hours + 0.5))
    deadlines = admin.get(address).one("#deadlines")
    assert "10 of 12" in deadlines.one(".part").text
    first = deadlines.one("tbody").all("tr")[0]
    name, event, due = (cell.text for cell in first.all("td"))
    assert (name, event, due.endswith("in 1 h")) == (MARKUP, "Placed at 12", True)
    assert admin.get(first.link(MARKUP)).one("h1").text == MARKUP
