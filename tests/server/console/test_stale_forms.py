"""An action does not run if its object was changed or replaced after its question was shown."""

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from tests.server.console.test_subscriptions import park, parked
from tests.support.server.console import Browser, Page

pytestmark = pytest.mark.slow


def refused(admin: Browser, question: Page, **values: str) -> Page:
    answer = admin.submit(question, **values)
    assert (answer.status, "after you opened the form" in answer.errors[0]) == (409, True)
    return answer


def test_a_form_is_refused_after_its_store_was_recreated(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    def fill(store: pyesdb.Store) -> None:
        park(store, "a")
        store.record_snapshot("Order", "order-1", 0, {})

    fill(store)
    actions = {
        "append": {"stream": "s", "type": "T"},
        "settings/edit?name=max_count": {"max_count": "1"},
        "freeze": {},
        "scavenge": {},
        "copy": {"id": f"{store.id}-copy"},
        "stream/truncate?name=order-1": {"version": "1"},
        "stream/delete?name=order-1": {},
        "stream/tombstone?name=order-1": {"typed_name": "order-1"},
        "subscription/discard?name=mail": {},
        "subscription/remove?name=mail": {},
        "remove": {},
    }
    questions = [admin.get(f"/stores/{store.id}/{path}") for path in actions]
    db.remove_store(store.id)
    again = db.create_store(store.id, durability="os")
    fill(again)
    before = again.info(), again.stats(), again.stream_info("order-1"), parked(again)
    answers = [refused(admin, q, **v) for q, v in zip(questions, actions.values(), strict=True)]
    assert (again.info(), again.stats(), again.stream_info("order-1"), parked(again)) == before
    assert admin.submit(answers[-1]).errors == []  # the form now asks about the new store
    assert store.id not in db.list_stores()


@pytest.mark.parametrize("action", ["edit", "reset", "remove", "discard", "replay"])
def test_a_form_is_refused_after_its_subscription_was_recreated(
    admin: Browser, store: pyesdb.Store, action: str
) -> None:
    park(store, "a")
    question = admin.get(f"/stores/{store.id}/subscription/{action}", name="mail")
    store.remove_subscription("mail")
    store.save_subscription("mail", select.everything, order="none")
    with store.consume("mail") as consumer:
        consumer.nack(next(consumer), reason="a", action="park")
    refused(admin, question, after="0", typed_name="mail")
    assert parked(store) == [1]


def test_a_discard_is_refused_after_another_event_was_parked(
    admin: Browser, store: pyesdb.Store
) -> None:
    park(store, "a", "a")
    store.replay_parked("mail", [1])
    question = admin.get(f"/stores/{store.id}/subscription/discard", name="mail")
    with store.consume("mail") as consumer:
        consumer.nack(next(consumer), reason="a", action="park")
    answer = refused(admin, question)
    assert (answer.one("h1").text, parked(store)) == ("Discard 2 events of mail?", [1, 2])


@pytest.mark.parametrize("action", ["rotate", "remove"])
def test_a_form_is_refused_after_its_token_was_added_again(
    admin: Browser, db: pyesdb.Database, action: str
) -> None:
    name = f"again-{action}"
    operations.add_token(db, name, stores=["*"], may=["read"])
    question = admin.get(f"/access/{action}", name=name)
    operations.remove_token(db, name)
    operations.add_token(db, name, stores=["*"], may=["read"])
    refused(admin, question)
    operations.remove_token(db, name)


@pytest.mark.parametrize("action", ["recover", "erase"])
def test_a_form_is_refused_after_another_store_entered_the_trash(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store, action: str
) -> None:
    db.remove_store(store.id)
    question = admin.get(f"/trash/{action}", id=store.id)
    db.create_store(store.id, durability="os")
    db.remove_store(store.id)
    refused(admin, question, typed_name=store.id)
    assert [each.store_id for each in db.trash()].count(store.id) == 2
    db.erase_from_trash(store.id)


def test_a_form_is_refused_after_a_stream_was_revived_or_a_snapshot_added(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("s", NewEvent("First"))
    store.record_snapshot("Order", "s", 0, {})
    tombstone = admin.get(f"/stores/{store.id}/stream/tombstone", name="s")
    snapshot = admin.get(f"/stores/{store.id}/snapshot/delete", source="Order", stream="s")
    store.delete_stream("s")
    store.append("s", NewEvent("Second"))
    store.record_snapshot("Order", "s", 1, {})
    refused(admin, tombstone, typed_name="s")
    refused(admin, snapshot)
    assert (store.stream_info("s").count, store.read_snapshot("Order", "s").version) == (1, 1)


def test_a_form_does_not_undo_another_users_change(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    park(store, "a")
    db.save_template("shared", max_events=5)
    questions = [
        admin.get(f"/stores/{store.id}/stream/retention", name="order-1"),
        admin.get(f"/stores/{store.id}/subscription/edit", name="mail"),
        admin.get("/access/template", name="shared"),
    ]
    store.set_stream_metadata("order-1", max_count=7)
    store.update_subscription("mail", window=7)
    db.save_template("shared", max_events=7)
    answers = [refused(admin, question) for question in questions]
    for answer in answers:  # the form now has the other user's values
        assert admin.submit(answer).errors == []
    assert store.stream_info("order-1").max_count == 7
    assert store.subscription_info("mail").settings["window"] == 7
    assert db.templates()["shared"] == {"max_events": 7}
    db.remove_template("shared")


def test_saving_an_unchanged_retention_form_does_not_round_max_age(
    admin: Browser, store: pyesdb.Store
) -> None:
    store.append("s", NewEvent("T"))
    before = store.set_stream_metadata("s", max_age=1234.5678).max_age
    assert admin.act(f"/stores/{store.id}/stream/retention?name=s").errors == []
    assert store.stream_info("s").max_age == before
