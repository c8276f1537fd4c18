"""Two hundred tenants on one server: the token of one tells nothing of the others.

The stores of others are one that exists, one in the trash, one that never existed. Every public
method of Database and Store is called for each of them, and the three answers must be the same.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, Decider, NewEvent, operations, select
from pyesdb.api.sync.database import Database, backend_of
from pyesdb.api.sync.store import Store
from pyesdb.model.calls.administration import PlanPurge
from tests.support.operation_examples import EXAMPLES
from tests.support.server.tools import events, serving

MINE, OTHER, TRASHED, NEVER = "tenant-7", "tenant-8", "tenant-9", "tenant-none"
OTHERS = (OTHER, TRASHED, NEVER)
SECRET = "Globex"


@pytest.fixture(scope="module")
def tenants(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The database as its operator has it, and the one that the tenant sees."""
    folder = tmp_path_factory.mktemp("tenants")
    with ExitStack() as stack:
        database = stack.enter_context(pyesdb.open(folder / "data", durability="os"))
        database.save_template("small", max_events=100)
        database.save_template("large", description=SECRET)
        for number in range(200):
            name = f"tenant-{number}"
            template = "small" if name == MINE else "large"
            store = database.create_store(name, template=template, tags=[f"t{number}"])
            if name in (MINE, OTHER, TRASHED):
                store.append("order-1", NewEvent("Placed", {"by": SECRET}))
                store.save_subscription("invoices", select.event_type("Placed"))
        database.remove_store(TRASHED)
        database.backup_store(OTHER, folder / "backup")
        token = operations.add_token(database, "seven", stores=[MINE], may=["manage"])
        server = stack.enter_context(serving(database))
        mine = stack.enter_context(pyesdb.open(server.url(token)))
        yield database, mine, folder


def call(function: Callable[[], Any]) -> str:
    """What a caller learns from a call: its answer, or class, text and fields of its error."""
    try:
        found = function()
        return repr(list(found) if isinstance(found, Iterator) else found)
    except pyesdb.PyesdbError as error:
        return f"{type(error).__name__}: {error} {vars(error)}"


ELSEWHERE = {"list_stores", "trash", "templates", "save_template", "remove_template", "close"}
"""Methods that name no store. They are tested below."""
DATABASE: dict[str, Callable[[Any, str, Path], Any]] = {
    **{each.method: each.run for each in EXAMPLES if each.method not in ELSEWHERE},
    "store": lambda db, other, _: db.store(other).stats(),
    # With these arguments, only the missing right on the other store can refuse the call.
    "remove_store": lambda db, other, _: db.remove_store(other, missing_ok=True, purge=True),
    "recover_store": lambda db, other, _: db.recover_store(other, as_=MINE),
    "copy_store": lambda db, other, _: db.copy_store(other, MINE),
}
"""Methods that name a store."""

STORE: dict[str, Callable[[Any], Any]] = {
    "save_subscription": lambda store: store.save_subscription("mine", select.event_type("E")),
    "update_subscription": lambda store: store.update_subscription("invoices", max_retries=1),
    "remove_subscription": lambda store: store.remove_subscription("invoices", missing_ok=True),
    "reset_subscription": lambda store: store.reset_subscription("invoices", after=0),
    "subscriptions": lambda store: store.subscriptions(),
    "subscription_info": lambda store: store.subscription_info("invoices"),
    "consume": lambda store: next(store.consume("invoices")),
    "parked": lambda store: store.parked("invoices"),
    "replay_parked": lambda store: store.replay_parked("invoices"),
    "discard_parked": lambda store: store.discard_parked("invoices"),
    "append": lambda store: store.append("order-1", NewEvent("E")),
    "append_many": lambda store: store.append_many([Append("order-1", NewEvent("E"))]),
    "outcome": lambda store: store.outcome(NewEvent("E").id),
    "tracked": lambda store: store.tracked("source"),
    "read": lambda store: store.read("order-1").to_list(),
    "read_all": lambda store: store.read_all().to_list(),
    "version": lambda store: store.version("order-1"),
    "exists": lambda store: store.exists("order-1"),
    "streams": lambda store: store.streams(),
    "stream_info": lambda store: store.stream_info("order-1"),
    "delete_stream": lambda store: store.delete_stream("order-1"),
    "tombstone_stream": lambda store: store.tombstone_stream("order-1"),
    "truncate_stream": lambda store: store.truncate_stream("order-1", before_version=1),
    "recover_stream": lambda store: store.recover_stream("order-1"),
    "set_stream_metadata": lambda store: store.set_stream_metadata("order-1", max_count=1),
    "redact": lambda store: store.redact(1, data={"name": ""}, dry_run=True),
    "erase_person": lambda store: store.erase_person("1", streams=["order-1"], dry_run=True),
    "read_person": lambda store: store.read_person("1", streams=["order-1"]),
    "scavenge": lambda store: store.scavenge(),
    "record_snapshot": lambda store: store.record_snapshot("a", "order-1", 0, {}),
    "read_snapshot": lambda store: store.read_snapshot("a", "order-1"),
    "list_snapshots": lambda store: store.list_snapshots(),
    "delete_snapshot": lambda store: store.delete_snapshot("a", "order-1"),
    "load": lambda store: store.load("order-1"),
    "follow": lambda store: next(store.follow()),
    "handle": lambda store: store.handle(
        Decider(initial=lambda: 0, evolve=lambda state, _: state), "order-1", lambda _: None
    ),
    "state": lambda store: store.state(
        Decider(initial=lambda: 0, evolve=lambda state, _: state), "order-1"
    ),
    "sql": lambda store: store.sql("SELECT * FROM events"),
    "stats": lambda store: store.stats(),
    "verify": lambda store: store.verify(),
    "info": lambda store: store.info(),
    "plain": lambda store: store.plain().info(),
    "resolve": lambda store: store.read_all(select=store.resolve(select.everything)).to_list(),
}


def public(kind: type) -> set[str]:
    return {
        name for name in dir(kind) if not name.startswith("_") and callable(getattr(kind, name))
    }


def test_these_tests_cover_every_public_method() -> None:
    assert public(Database) == {each.method for each in EXAMPLES} | {"store", "close", "sql"}
    assert public(Store) == set(STORE)


@pytest.mark.slow
def test_sql_across_stores_sees_only_the_own_store(tenants: Any) -> None:
    mine = tenants[1]
    assert list(mine.sql("SELECT 1 AS n", prefix="tenant-")) == [{"store": MINE, "n": 1}]
    assert list(mine.sql("SELECT 1 AS n", tags=["t8"])) == []


def check_same_refusal(function: Callable[[str], Any]) -> None:
    """A call must tell the same of each store of others."""
    told = {call(partial(function, other)).replace(other, "X") for other in OTHERS}
    assert len(told) == 1
    assert told.pop().startswith("AccessDenied")


@pytest.mark.parametrize("method", DATABASE)
def test_database_calls_reveal_nothing_of_other_stores(tenants: Any, method: str) -> None:
    _, mine, folder = tenants
    check_same_refusal(lambda other: DATABASE[method](mine, other, folder))


@pytest.mark.parametrize("method", STORE)
def test_store_calls_reveal_nothing_of_other_stores(tenants: Any, method: str) -> None:
    _, mine, _ = tenants
    check_same_refusal(lambda other: STORE[method](mine.store(other)))


def test_lists_show_only_the_tenants_store(tenants: Any) -> None:
    database, mine, _ = tenants
    assert len(database.list_stores()) >= 200  # another test may have created one more
    assert list(mine.list_stores(system=True)) == [MINE]
    assert mine.list_stores(prefix="tenant-8") == mine.list_stores(tags=["t8"]) == {}
    assert [found.store_id for found in database.trash()] == [TRASHED]
    assert mine.trash() == []
    assert list(mine.templates()) == ["small"]
    assert {event.stream for event in mine.audit()} == {f"$store-{MINE}"}
    assert SECRET not in repr([event.json() for event in mine.audit()])


def test_a_backup_is_not_restored_beyond_the_tokens_rights(tenants: Any) -> None:
    """Without `as_` it has the id of the other store, which only the file tells."""
    _, mine, folder = tenants
    with pytest.raises(pyesdb.AccessDenied, match="may not manage store 'tenant-8'"):
        mine.restore_backup(folder / "backup")


def test_a_restore_cannot_use_the_template_of_another_tenant(tenants: Any) -> None:
    """Its settings could be read from the new store."""
    database, _, folder = tenants
    token = operations.add_token(database, "next", stores=["tenant-7", "new"], may=["manage"])
    with (
        serving(database) as server,
        pyesdb.open(server.url(token)) as db,
        pytest.raises(pyesdb.InvalidConfig, match="no template 'large'"),
    ):
        db.restore_backup(folder / "backup", as_="new")


def test_the_default_store_of_a_tenant_is_its_own_store(tenants: Any) -> None:
    assert tenants[1].store().stats().events == 1


def test_operations_on_the_whole_database_need_an_administrator(tenants: Any) -> None:
    _, mine, _ = tenants
    for refused in (
        lambda: mine.save_template("small", max_events=1),
        lambda: mine.remove_template("small"),
        lambda: operations.tokens(mine),
        lambda: operations.remove_token(mine, "seven"),
        lambda: operations.add_token(mine, "more", stores=["*"], may=["admin"]),
    ):
        with pytest.raises(pyesdb.AccessDenied, match="may not administer"):
            refused()


def test_templates_of_others_look_like_missing_ones(tenants: Any) -> None:
    _, mine, _ = tenants
    told = {
        call(partial(mine.update_store, MINE, template=name)).replace(name, "X")
        for name in ("large", "missing")
    }
    assert len(told) == 1
    assert told.pop().startswith("InvalidConfig")
    mine.update_store(MINE, template="small")


def test_a_copy_needs_rights_on_both_stores(tenants: Any) -> None:
    database, _, _ = tenants
    token = operations.add_token(database, "pair", stores=["tenant-7*"], may=["manage"])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        db.copy_store(MINE, "tenant-7-copy")
        with pytest.raises(pyesdb.AccessDenied, match="may not read store 'tenant-8'"):
            db.copy_store(OTHER, "tenant-7-more")
        with pytest.raises(pyesdb.AccessDenied, match="may not manage store 'tenant-8-copy'"):
            db.copy_store(MINE, "tenant-8-copy")
        db.remove_store("tenant-7-copy")
        with pytest.raises(pyesdb.AccessDenied, match="may not manage store 'tenant-8-copy'"):
            db.recover_store("tenant-7-copy", as_="tenant-8-copy")
        db.remove_store("tenant-7-copy", purge=True)  # other tests share the database


def test_a_token_purges_only_the_copies_that_it_may_manage(tenants: Any) -> None:
    database, _, _ = tenants
    ids = "leaving", "leaving-copy", "ticket-4711"
    database.create_store("leaving").append("s", NewEvent("Placed"))
    for copy in ids[1:]:
        database.copy_store("leaving", copy)
    token = operations.add_token(database, "leaving", stores=["leaving*"], may=["manage"])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        for with_copies, kind in (None, pyesdb.ConflictError), (True, pyesdb.AccessDenied):
            with pytest.raises(kind, match="may not manage, leaving-copy") as caught:
                db.remove_store("leaving", purge=True, with_copies=with_copies)
            assert "4711" not in str(caught.value)
        assert "4711" not in repr(backend_of(db).administer(PlanPurge("leaving")))
        assert database.list_stores().keys() >= set(ids)
        db.remove_store("leaving", purge=True, with_copies=False)
        assert database.list_stores().keys() >= set(ids[1:])
        database.remove_store("ticket-4711", purge=True)
        db.remove_store("leaving", purge=True, with_copies=True)
    assert database.list_stores().keys().isdisjoint(ids)


def test_a_token_erases_a_person_only_in_the_copies_that_it_may_manage(tenants: Any) -> None:
    database, _, _ = tenants
    store = database.create_store("asking")
    store.append("early", NewEvent("Registered"))
    database.copy_store("asking", "ticket-4712")
    store.append("late", NewEvent("Registered"))
    token = operations.add_token(database, "asking", stores=["asking"], may=["manage"])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        erase = db.store("asking").erase_person
        for with_copies, kind in (None, pyesdb.ConflictError), (True, pyesdb.AccessDenied):
            with pytest.raises(kind, match="may not manage") as caught:
                erase(1, streams=["early"], reason="asked", with_copies=with_copies)
            assert "4712" not in str(caught.value)
        assert erase(2, streams=["late"], reason="asked").removed == 1
    assert store.exists("early")
    database.remove_store("asking", purge=True, with_copies=True)


def test_a_tenant_does_not_learn_the_new_id_of_a_store_that_moved_to_another_tenant(
    tenants: Any,
) -> None:
    database, _, _ = tenants
    database.create_store("tenant-5x")
    token = operations.add_token(database, "five", stores=["tenant-5x"], may=["read"])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        before = db.store("tenant-5x")
        before.stats()
        database.remove_store("tenant-5x")
        database.recover_store("tenant-5x", as_="tenant-6x")
        with pytest.raises(pyesdb.StoreRemoved) as removed:
            before.stats()
        assert "tenant-6x" not in str(removed.value)
        with pytest.raises(pyesdb.StoreNotFound) as gone:
            db.get_store_status("tenant-5x")
        assert "tenant-6x" not in str(gone.value)
        moved = list(db.audit())
        assert moved[-1].type == "StoreRecovered"
        assert "tenant-6x" not in repr([event.json() for event in moved])


def test_the_limit_of_stores_does_not_reveal_their_number(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data", config={"max_stores": 4}) as database:
        for name in ("a", "b", "c"):
            database.create_store(name)
        token = operations.add_token(database, "one", stores=["tenant-*"], may=["manage"])
        with serving(database) as server, pyesdb.open(server.url(token)) as db:
            with pytest.raises(pyesdb.LimitExceeded) as full:
                db.create_store("tenant-1")
            assert "exist" not in str(full.value)


RIGHTS: dict[str, tuple[set[str], dict[str, Callable[[Any], Any]]]] = {
    "read": ({"read", "manage", "admin"}, {"read": STORE["read"], "verify": STORE["verify"]}),
    "write": ({"write", "manage", "admin"}, {"append": STORE["append"]}),
    "manage": (
        {"manage", "admin"},
        {
            name: STORE[name]
            for name in (
                "set_stream_metadata",
                "erase_person",
                "read_person",
                "redact",
                "scavenge",
                "tombstone_stream",
                "recover_stream",
            )
        },
    ),
}


@pytest.mark.parametrize("right", ["read", "write", "manage", "admin"])
def test_a_token_can_do_exactly_what_its_rights_allow(database: Any, right: str) -> None:
    database.store().append("order-1", NewEvent("E"))
    token = operations.add_token(database, "some", stores=["*"], may=[right])
    with serving(database) as server, pyesdb.open(server.url(token)) as db:
        for holders, calls in RIGHTS.values():
            for name, function in calls.items():
                allowed = not call(partial(function, db.store())).startswith("AccessDenied")
                assert allowed == (right in holders), name


def test_refusals_are_in_the_audit(tenants: Any) -> None:
    database, mine, _ = tenants
    call(lambda: mine.store(OTHER).stats())
    own = "$refused-seven"  # the tokens of other tests are refused, too
    while not (found := [e for e in events(database, "AccessRefused") if e.stream == own]):
        time.sleep(0.01)
    event = found[0]
    assert event.metadata["actor"]["user"] == "seven"
    assert event.json()["hosts"] == {"127.0.0.1": event.json()["count"]}
