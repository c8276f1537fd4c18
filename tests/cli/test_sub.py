"""`pyesdb sub ...`."""

import re
import time
from typing import Any

import pytest

import pyesdb
from pyesdb.cli import exits
from pyesdb.cli.output import text
from tests.support.cli.fixtures import Shell, run_here
from tests.support.own_thread import patch_own_thread


@pytest.fixture
def filled(shell: Shell) -> Shell:
    """Events 1-10 of a and b in turn, and a subscription `all` of everything."""
    with pyesdb.open(shell.data, durability="os") as db:
        for number in range(1, 11):
            db.store().append("ab"[number % 2], pyesdb.NewEvent("E", {"n": number}))
    shell("sub", "create", "all", "--max-retries", "0")
    return shell


def status(shell: Shell, name: str = "all") -> dict[str, Any]:
    [document] = shell("sub", "status", name, "--json").documents
    return document


def handle(shell: Shell, count: int, *, poison: tuple[int, ...] = ()) -> list[int]:
    """Consume; the positions of what was given."""
    with pyesdb.open(shell.data) as db, db.store().consume("all") as consumer:
        found = []
        for _ in range(count):
            event = consumer.get(timeout=0)
            if event is None:
                break
            found.append(event.position)
            if event.position in poison:
                consumer.nack(event, "park", reason="cannot read it")
            else:
                consumer.ack(event)
        return found


def test_subscriptions_are_created_and_listed(filled: Shell) -> None:
    filled("sub", "create", "some", "--type", "E", "--stream", "a", "--after", "4", "--window", "7")
    filled("sub", "create", "late", "--after", "end", "--order", "none", "--ack-timeout", "2min")
    rows = {row["subscription"]: row for row in filled("sub", "list", "--json").documents}
    assert {name: row["position"] for name, row in rows.items()} == {
        "all": 0,
        "some": 4,
        "late": 10,
    }
    assert rows["some"]["settings"]["window"] == 7
    assert rows["late"]["settings"]["order"] == "none"
    assert rows["late"]["settings"]["ack_timeout"] == 120
    assert "all" in filled("sub", "list").out


def test_creating_twice_needs_exist_ok(filled: Shell) -> None:
    filled("sub", "create", "all", "--max-retries", "0")
    error = filled("sub", "create", "all", "--window", "3", "--json", code=4).error
    assert error["code"] == "subscription_already_exists"
    filled("sub", "create", "all", "--window", "3", "--exist-ok")
    assert status(filled)["settings"]["window"] == 512


def test_a_replaced_name_cannot_be_created_again(filled: Shell) -> None:
    filled("sub", "create", "next", "--replaces", "all")
    error = filled("sub", "create", "all", "--exist-ok", "--json", code=4).error
    assert error["replaced_by"] == "next"
    assert "--exist-ok" not in error["next"]


def test_status_shows_the_position_and_the_lag(filled: Shell) -> None:
    assert (status(filled)["position"], status(filled)["lag"]) == (0, 10)
    assert handle(filled, 4) == [1, 2, 3, 4]
    assert status(filled)["in_flight"] == 0
    assert "lag" in filled("sub", "status", "all").out


def test_update_changes_the_given_settings(filled: Shell) -> None:
    filled("sub", "update", "all", "--window", "9", "--on-poison", "park_event")
    found = status(filled)["settings"]
    assert (found["window"], found["on_poison"], found["max_retries"]) == (9, "park_event", 0)
    assert "at least one" in filled("sub", "update", "all", code=2).err


@pytest.mark.parametrize(
    "words",
    [
        ("create", "x", "--after", "start"),
        ("create", "x", "--window", "0"),
        ("create", "x", "--order", "any"),
        ("create", "x", "--on-poison", "panic"),
        ("create", ""),
        ("reset", "all"),
        ("replay", "all"),
        ("discard", "all", "3", "--all"),
        ("update", "all", "--ack-timeout", "0"),
    ],
)
def test_bad_arguments_exit_2(filled: Shell, words: tuple[str, ...]) -> None:
    assert filled("sub", *words, code=2).err


@pytest.mark.parametrize(
    "words",
    [
        ("status", "none"), ("update", "none", "--window", "3"), ("reset", "none", "--after", "0"),
        ("remove", "none"), ("parked", "none"), ("replay", "none", "--all"),
        ("discard", "none", "--all"), ("watch", "none"),
    ],
)  # fmt: skip
def test_a_missing_subscription_exits_3(filled: Shell, words: tuple[str, ...]) -> None:
    error = filled("sub", *words, "--json", code=3).error
    assert error["code"] == "subscription_not_found"


def test_parked_events_are_shown_replayed_and_discarded(filled: Shell) -> None:
    handle(filled, 10, poison=(1, 2))
    rows = filled("sub", "parked", "all", "--json").documents
    assert [(row["position"], row["stream"], row["reason"]) for row in rows] == [
        (1, "b", "cannot read it"),
        (2, "a", "cannot read it"),
    ]
    assert "cannot read it" in filled("sub", "parked", "all").out
    assert [
        r["position"] for r in filled("sub", "parked", "all", "--after", "1", "--json").documents
    ] == [2]
    assert filled("sub", "replay", "all", "2", "--json").documents[0]["events"] == 1
    assert handle(filled, 10) == [2, 4, 6, 8, 10]
    assert filled("sub", "discard", "all", "--all", "--json").documents[0]["events"] == 1
    assert handle(filled, 10) == [3, 5, 7, 9]
    assert status(filled)["parked"] == 0


def test_reset_restarts_at_the_given_position(filled: Shell) -> None:
    handle(filled, 10)
    filled("sub", "reset", "all", "--after", "8", "--yes")
    assert handle(filled, 10) == [9, 10]
    filled("sub", "reset", "all", "--after", "end")
    assert handle(filled, 10) == []


def test_remove_deletes_the_subscription(filled: Shell) -> None:
    filled("sub", "remove", "all")
    assert filled("sub", "list", "--json").documents == []


def test_watch_runs_until_it_is_interrupted(filled: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = iter([lambda: handle(filled, 10), lambda: None])

    def sleep(_: float) -> None:
        pause = next(pauses, None)
        if pause is None:
            raise KeyboardInterrupt
        pause()

    patch_own_thread(monkeypatch, time, "sleep", sleep)
    watched = filled("sub", "watch", "all", "--json")
    assert [document["lag"] for document in watched.documents] == [10, 0]
    assert watched.err == ""


def test_watch_stops_at_its_limit(filled: Shell) -> None:
    (line,) = filled("sub", "watch", "all", "--every", "1ms", "--limit", "3").lines
    assert line.startswith("position 0, lag 10, in flight 0")


def test_the_help_shows_the_real_defaults(filled: Shell) -> None:
    told = " ".join(run_here("sub", "create", "--help").out.split())
    defaults = re.findall(r"--([a-z-]+) (?:(?! --).)*?\[default: ([^\];]+)", told)
    filled("sub", "create", "plain")
    settings = status(filled, "plain")["settings"]
    assert {name.replace("-", "_"): value for name, value in defaults} == {
        name: f"{value:g}s" if name == "ack_timeout" else str(value)
        for name, value in settings.items()
    }
    filled("sub", "create", "loose", "--order", "none")
    assert status(filled, "loose")["settings"]["on_poison"] == "park_event"
    assert "park_event with --order none" in told
    assert "[default" not in run_here("sub", "update", "--help").out


def test_a_subscription_starts_after_a_time(filled: Shell) -> None:
    filled("sub", "create", "late", "--after", "end")
    filled("sub", "reset", "late", "--after", "2000-01-31 12:00Z", "--yes")
    assert status(filled, "late")["position"] == 0
    filled("sub", "create", "early", "--after", "2999-01-31T00:00Z", code=2)


@pytest.mark.parametrize("end", ["end", "END", "End"])
def test_end_is_accepted_in_any_spelling(filled: Shell, end: str) -> None:
    filled("sub", "create", "late", "--after", end)
    assert status(filled, "late")["lag"] == 0
    assert "N|end" in run_here("sub", "create", "--help").out


@pytest.mark.slow
def test_custom_metadata_is_set_shown_and_cleared(filled: Shell) -> None:
    filled("sub", "create", "own", "--custom", '{"owner": "ada"}')
    assert status(filled, "own")["custom"] == {"owner": "ada"}
    filled("sub", "update", "own", "--custom", "[1]", code=2)
    filled("sub", "update", "own", "--custom", "none")
    assert status(filled, "own")["custom"] == {}


def test_retries_are_shown_as_text(filled: Shell) -> None:
    reason = "down\x1b[2J\nposition 9"
    assert "LAST ERROR" not in filled("sub", "status", "all").out
    filled("sub", "update", "all", "--max-retries", "5")
    with pyesdb.open(filled.data) as db, db.store().consume("all") as consumer:
        consumer.nack(next(consumer), reason=reason, delay=3600)
    with pyesdb.open(filled.data) as db:
        due = db.store().subscription_info("all").retries[0].due
    assert due is not None
    retry = {"position": 1, "stream": "b", "type": "E", "attempt": 2, "reason": reason}
    assert status(filled)["retries"] == [retry | {"in_flight": False, "due": due.isoformat()}]
    for words in (("status", "all"), ("watch", "all", "--limit", "1")):
        last_line = filled("sub", *words).out.splitlines()[-1]
        assert text.printable(reason) in last_line
        assert text.when(due) in last_line
        assert "\x1b" not in last_line
    assert filled("sub", "list").out.split()[-1] == "1"


@pytest.fixture
def tenants(shell: Shell) -> Shell:
    """Stores with the subscription `mail` and some parked events, and `shop-new` without it."""
    with pyesdb.open(shell.data, durability="os") as db:
        db.create_store("shop-new")
        for store_id, count in (("shop-1", 2), ("shop-2", 0), ("shop-3", 1), ("bank", 1)):
            store = db.create_store(store_id, tags=["some"] if count == 1 else [])
            store.append("a", [pyesdb.NewEvent("E")] * 2)
            store.save_subscription("mail", pyesdb.select.everything, order="none")
            with store.consume("mail") as consumer:
                for _ in range(count):
                    consumer.nack(next(consumer), "park")
    return shell


def replayed(shell: Shell, *filters: str, code: int = 0) -> dict[str, int]:
    documents = shell("sub", "replay", "mail", "--all", *filters, "--json", code=code).documents
    return {document["store"]: document["events"] for document in documents}


def test_replay_applies_to_the_stores_with_a_prefix_or_a_tag(tenants: Shell) -> None:
    tenants("store", "freeze", "shop-2")
    assert replayed(tenants, "--prefix", "shop-") == {"shop-1": 2, "shop-2": 0, "shop-3": 1}
    assert replayed(tenants, "--tag", "some") == {"shop-3": 0, "bank": 1}
    assert (
        "0 parked events of mail in bank."
        in tenants("sub", "replay", "mail", "--all", "--prefix", "b").out
    )


def test_replay_continues_after_a_store_that_fails(tenants: Shell) -> None:
    tenants("store", "freeze", "shop-1")
    code = exits.exit_code(pyesdb.StoreFrozen(""))
    assert replayed(tenants, "--prefix", "shop-", code=code) == {"shop-2": 0, "shop-3": 1}


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("mail", "--prefix", "shop-"), 2),
        (("mail", "1", "--prefix", "shop-"), 2),
        (("mail", "--all", "--prefix", ""), 2),
        (("mail", "--all", "--prefix", "shop-", "--store", "bank"), 2),
        (("mails", "--all", "--prefix", "shop-"), 3),
        (("mail", "--all", "--prefix", "shop-*"), 3),
    ],
)
def test_replay_refuses_a_selection_that_is_unclear_or_empty(
    tenants: Shell, words: tuple[str, ...], code: int
) -> None:
    assert tenants("sub", "replay", *words, code=code).err
    assert replayed(tenants, "--prefix", "shop-1") == {"shop-1": 2}
