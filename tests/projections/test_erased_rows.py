"""Rows lose what was erased from their store, or their status says that they still have it."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from pyesdb import DeadlineExceeded, NewEvent, select
from pyesdb.projections import AsyncProjection, Projection, RebuildRefused, projector
from tests.support.clock import Clock
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, result_of
from tests.worker.conftest import command, local, rig

__all__ = ["command", "local", "rig"]

TABLE = """CREATE TABLE IF NOT EXISTS people
    (id INTEGER PRIMARY KEY AUTOINCREMENT, shop TEXT, name TEXT)"""
POSITIONS = "SELECT position FROM pyesdb_checkpoint"


def register(tx: Any, event: Any) -> None:
    if event.type == "Joined":
        name = event.json()["name"].removeprefix("dear ")
        tx.execute("INSERT INTO people (shop, name) VALUES (?, ?)", (event.store, name))


class Club:
    """A store in which Ada, Bob and Cy have joined, each in a stream of their own."""

    def __init__(self, rig: Harness, *, types: tuple[str, ...] = ("Joined",), **options: Any):
        self.rig = rig
        self.path = rig.folder / "people.db"
        self.store = rig.db.create_store("t-1", allow_redaction=True)
        for name in "ada", "bob", "cy":
            self.join(name)
        self.store.append("log", NewEvent("Noted", {"text": "secret"}))
        self.deploy(*types, **options)
        self.work()

    def deploy(self, *types: str, name: str = "people", **options: Any) -> None:
        self.people = (AsyncProjection if self.rig.is_async else Projection)(name, **options)
        self.people.setup(lambda tx: tx.execute(TABLE))
        self.people.owns("people", store="shop", generated=["id"])
        self.people.on(*types)(register)
        self.worker = self.rig.worker()
        self.worker.projection(self.people, into=self.path)

    def join(self, name: str) -> None:
        self.store.append(name, NewEvent("Joined", {"name": f"dear {name}"}))

    def redact(self, stream: str, name: object = "-") -> None:
        self.store.redact(select.stream(stream), data={"name": name}, reason="request 1")

    def archive(self, stream: str) -> None:
        self.store.tombstone_stream(stream)
        self.store.scavenge()

    def work(self) -> list[str]:
        result_of(self.worker.run_until_idle())
        return self.names()

    def query(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.path, isolation_level=None, timeout=30)) as connection:
            return [value for (value,) in connection.execute(statement)]

    def names(self) -> list[str]:
        return self.query("SELECT name FROM people ORDER BY id")

    def ids(self) -> list[int]:
        """A rebuild changes these."""
        return self.query("SELECT id FROM people")

    def losses(self) -> list[str | None]:
        return [entry.loss for entry in result_of(self.worker.behind("people"))]


@pytest.mark.smoke
def test_a_redaction_causes_one_rebuild(rig: Harness) -> None:
    club = Club(rig)
    club.redact("ada")
    assert club.losses() == ["outdated"]
    assert club.work() == ["-", "bob", "cy"]
    assert club.losses() == []
    club.work()
    assert club.ids() == [4, 5, 6]


@pytest.mark.smoke
def test_a_running_worker_follows_each_erasure_without_a_new_event(rig: Harness) -> None:
    club = Club(rig)
    with rig.running(club.worker):
        club.join("dan")
        rig.until(lambda: equals(club.names(), ["ada", "bob", "cy", "dan"]))
        club.redact("ada")
        rig.until(lambda: equals(club.names(), ["-", "bob", "cy", "dan"]))
        club.redact("dan")
        rig.until(lambda: equals(club.names(), ["-", "bob", "cy", "-"]))
        club.archive("bob")
        rig.until(lambda: equals([one.kind for one in club.worker.status().losses], ["erased"]))


@pytest.mark.parametrize("selector", [None, select.everything])
def test_an_erasure_of_other_types_changes_nothing(local: Harness, selector: Any) -> None:
    club = Club(local, select=selector)
    club.store.redact(select.stream("log"), data={"text": ""}, reason="request 1")
    club.archive("log")
    assert club.losses() == []
    club.work()
    assert club.ids() == [1, 2, 3]


def test_a_build_after_the_erasures_is_up_to_date(local: Harness) -> None:
    club = Club(local)
    club.people.forget("t-1", club.path)
    club.redact("ada")
    club.archive("bob")
    assert club.work() == ["-", "cy"]
    club.work()
    assert (club.losses(), club.ids()) == ([], [4, 5])
    club.redact("cy")
    assert club.work() == ["-", "-"]


def test_a_rebuild_in_batches_is_up_to_date(local: Harness) -> None:
    club = Club(local)
    club.redact("ada")
    club.worker.rebuild("people", atomic=False)
    assert club.losses() == []


def test_a_checkpoint_that_has_lost_its_times_is_rebuilt_again(local: Harness) -> None:
    club = Club(local)
    club.redact("ada")
    club.work()
    club.query("UPDATE pyesdb_checkpoint SET losses = NULL")  # as a worker of 0.6.0 may
    assert club.work() == ["-", "bob", "cy"]
    assert (club.losses(), club.ids()) == ([], [7, 8, 9])


@pytest.mark.parametrize("types", [("Joined",), ()])
def test_erased_people_are_no_loss(rig: Harness, types: tuple[str, ...]) -> None:
    club = Club(rig, types=types)
    club.store.erase_person("ada", streams=["ada"], reason="request 1")
    assert club.losses() == ["outdated"]
    assert club.work() == ["bob", "cy"]
    club.join("dan")
    club.store.erase_person("bob", streams=["bob"], reason="request 1")
    assert club.work() == ["cy", "dan"]
    assert club.losses() == []


def test_retention_of_other_types_does_not_keep_a_person(local: Harness) -> None:
    club = Club(local)
    club.store.delete_stream("log")
    club.store.scavenge()
    club.store.erase_person("ada", streams=["ada"], reason="request 1")
    assert club.work() == ["bob", "cy"]
    assert club.losses() == []


@pytest.mark.parametrize("types", [("Joined",), ()])
def test_an_erased_person_excuses_no_other_loss(local: Harness, types: tuple[str, ...]) -> None:
    club = Club(local, types=types)
    club.store.erase_person("ada", streams=["ada"], reason="request 1")
    club.work()
    club.store.delete_stream("bob")
    club.store.scavenge()
    with pytest.raises(RebuildRefused, match="totals could fall"):
        club.worker.rebuild("people", store_id="t-1")


def test_a_rebuild_takes_yes_only_with_accept_loss(
    local: Harness, command: Callable[..., Any]
) -> None:
    club = Club(local)
    club.archive("bob")
    assert command(club.worker, "--rebuild", "people", "--yes").code == 2
    assert command(club.worker, "--rebuild", "people", "--accept-loss", "--yes").code == 0
    assert club.names() == ["ada", "cy"]
    for options in ["--yes", "--accept-loss"], ["--accept-loss", "--yes", "--store", "t-1"]:
        assert command(club.worker, "--rebuild", "people", *options).code == 0


@pytest.mark.parametrize("tombstone", [True, False])
def test_an_archived_stream_keeps_its_rows_until_an_operator_decides(
    local: Harness, command: Callable[..., Any], tombstone: bool
) -> None:
    club = Club(local)
    for name in "ada", "bob":
        delete = club.store.tombstone_stream if tombstone else club.store.delete_stream
        delete(name)
        club.store.scavenge(rewrite=not tombstone)
        status = command(club.worker, "--status")
        assert (status.code, "t-1" in status.out) == (1, True)
        club.join(f"{name}2")
        assert {name, f"{name}2"} <= set(club.work())
        assert club.losses() == ["erased"]
        if name == "ada":
            assert command(club.worker, "--accept-loss", "people", "--yes").code == 0
            club.work()
            assert club.losses() == []
    rebuilt = command(club.worker, "--rebuild", "people", "--outdated", "--accept-loss")
    assert rebuilt.code == 0
    assert (club.work(), club.losses()) == (["cy", "ada2", "bob2"], [])


def test_a_rebuild_that_would_drop_other_rows_leaves_a_red_status(local: Harness) -> None:
    club = Club(local)
    club.store.delete_stream("bob")
    club.store.scavenge()
    assert club.losses() == []  # an ordinary scavenge is not an erasure
    club.redact("ada")
    club.join("dan")
    assert club.work() == ["ada", "bob", "cy", "dan"]
    assert club.losses() == ["outdated"]
    assert club.worker.accept_loss("people") == ["t-1"]
    club.work()
    assert club.losses() == []
    club.redact("cy")
    assert club.losses() == ["outdated"]


def test_a_handler_that_needs_the_erased_value_stops_nothing(local: Harness) -> None:
    club = Club(local)
    club.redact("ada", None)
    club.join("dan")
    assert club.work() == ["ada", "bob", "cy", "dan"]
    [entry] = club.worker.behind("people")
    assert entry.loss == "outdated"
    assert "failed at event 1 (Joined)" in entry.error


def test_without_auto_rebuild_the_store_continues_with_a_red_status(local: Harness) -> None:
    club = Club(local, auto_rebuild=False)
    club.redact("ada")
    club.join("dan")
    assert (club.work(), club.losses()) == (["ada", "bob", "cy", "dan"], ["erased"])
    club.worker.rebuild("people", outdated=True)
    assert (club.work(), club.losses()) == (["-", "bob", "cy", "dan"], [])


def test_catch_up_follows_erasures(local: Harness) -> None:
    club = Club(local)
    club.redact("ada")
    assert club.people.catch_up(club.store, club.path).loss is None
    club.archive("bob")
    assert club.people.catch_up(club.store, club.path).loss == "erased"
    assert club.names() == ["-", "bob", "cy"]


def test_an_idle_run_follows_a_redaction(local: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(projector, "IDLE_S", 0.01)
    monkeypatch.setattr(projector, "IDLE_MAX_S", 0.01)
    club = Club(local)
    with local.running(club.people.projector(club.store, club.path)):
        club.join("dan")
        local.until(lambda: "dan" in club.names())
        club.redact("ada")
        local.until(lambda: equals(club.names(), ["-", "bob", "cy", "dan"]))


def test_a_batch_of_a_run_notices_an_erasure(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projector, "IDLE_S", 1e4)
    monkeypatch.setattr(projector, "IDLE_MAX_S", 1e4)
    club = Club(local)
    with local.running(club.people.projector(club.store, club.path)):
        club.join("dan")
        local.until(lambda: "dan" in club.names())
        club.redact("ada")
        club.join("eve")
        local.until(lambda: equals(club.names(), ["-", "bob", "cy", "dan", "eve"]))
        club.join("fay")  # so that the stop must end a follower that is older than the rebuild
        local.until(lambda: "fay" in club.names())


@pytest.mark.parametrize("erasure", ["redaction", "person"])
def test_wait_for_waits_for_the_rebuild_after_an_erasure(local: Harness, erasure: str) -> None:
    club = Club(local)
    if erasure == "person":
        club.store.erase_person("ada", streams=["ada"], reason="request 1")
    else:
        club.redact("ada")
    for position in (0, 3):
        with pytest.raises(DeadlineExceeded, match=r"is not ready after 0 s\. .*outdated"):
            club.people.wait_for(club.store, club.path, position, timeout=0)
    with local.running(club.worker):
        club.people.wait_for(club.store, club.path, 0, timeout=60)
        assert "ada" not in club.names()


@pytest.mark.parametrize("cause", ["archived", "refused", "manual", "old worker"])
def test_wait_for_awaits_no_rebuild_that_will_not_come(local: Harness, cause: str) -> None:
    club = Club(local, auto_rebuild=cause != "manual")
    if cause in ("archived", "refused"):
        club.archive("bob")
    if cause != "archived":
        club.redact("ada")
    if cause == "refused":
        club.work()
    if cause == "old worker":
        club.query("UPDATE pyesdb_checkpoint SET losses = NULL")
    club.people.wait_for(club.store, club.path, 3, timeout=0)
    assert club.losses() != []


def test_an_erasure_before_the_first_selected_event_changes_nothing(local: Harness) -> None:
    club = Club(local, select=select.stream("dan"))
    with local.running(club.worker):
        for name in "ada", "bob":  # the second turn begins after the first erasure's poll
            club.redact(name)
            club.join(name)
            position = club.store.stats().position
            local.until(lambda position=position: equals(club.query(POSITIONS), [position]))
        club.redact("cy")
        club.join("dan")
        local.until(lambda: equals(club.names(), ["dan"]))
        assert (club.losses(), club.ids()) == ([], [1])


@pytest.mark.parametrize("is_before_restore", [False, True])
def test_an_erasure_counts_after_a_restore_on_a_clock_that_has_stepped_back(
    clock: Clock, local: Harness, is_before_restore: bool
) -> None:
    club = Club(local)
    local.db.backup_store("t-1", backup := local.folder / "backup")
    clock.move(hours=2)
    club.redact("ada")
    club.work()
    clock.move(hours=-1)
    if is_before_restore:
        club.redact("bob")
    local.db.restore_backup(backup, replace=True)
    if not is_before_restore:
        club.work()
        club.store = local.db.store("t-1")
        club.redact("bob")
    assert club.work() == ["-", "-", "cy"]


def test_a_person_whose_events_had_expired_excuses_no_archived_stream(local: Harness) -> None:
    club = Club(local)
    club.store.delete_stream("ada")
    club.store.scavenge()
    club.worker.rebuild("people", accept_loss=True)
    club.archive("bob")
    club.store.erase_person("ada", streams=["ada"], reason="request 1")
    assert (club.work(), club.losses()) == (["bob", "cy"], ["outdated"])


@pytest.mark.parametrize("cause", ["scavenge", "handler", "scavenge and version"])
def test_a_refusal_after_an_erasure_first_names_the_way_that_drops_the_values(
    local: Harness, cause: str
) -> None:
    club = Club(local)
    if cause != "handler":
        club.store.delete_stream("bob")
        club.store.scavenge()
    club.redact("ada", None if cause == "handler" else "-")
    if cause == "scavenge and version":
        club.deploy("Joined", version=1)
        with pytest.raises(RebuildRefused):
            club.work()
    else:
        club.work()
    [entry] = club.worker.behind("people")
    assert "erased values may remain" in entry.error
    way = (
        "Make the handlers" if cause == "handler" else "--rebuild people --store t-1 --accept-loss"
    )
    assert way in entry.error
    assert "--accept-loss people" not in entry.error  # that would keep the values


def test_accepting_an_erasure_says_that_the_values_may_remain(
    local: Harness, command: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    club = Club(local)
    club.store.delete_stream("bob")
    club.store.scavenge()
    club.redact("ada")
    club.work()
    caplog.clear()
    accepted = command(club.worker, "--accept-loss", "people", "--yes")
    assert (accepted.code, club.losses()) == (0, [])
    assert "erased values may remain, which" in accepted.err + caplog.text


@pytest.mark.parametrize("erasure", ["archived", "redacted"])
def test_accepting_another_loss_leaves_an_erasure_reported(local: Harness, erasure: str) -> None:
    club = Club(local)
    club.archive("bob")
    if erasure == "redacted":
        club.redact("ada")
    club.work()
    club.query(
        "UPDATE pyesdb_checkpoint SET losses = json_set(losses, '$.scavenged', json('[1,2]'))"
    )
    assert club.worker.accept_loss("people") == ["t-1"]
    assert club.losses() == ["erased"]
    assert club.worker.accept_loss("people") == ["t-1"]
    assert club.losses() == []


@pytest.mark.parametrize("way", ["worker", "running worker", "catch_up"])
def test_the_rows_of_a_removed_handler_follow_an_erasure(local: Harness, way: str) -> None:
    club = Club(local, types=("Joined", "Noted"))
    club.deploy("Noted")
    assert club.work() == ["ada", "bob", "cy"]
    if way == "running worker":
        with local.running(club.worker):
            club.store.append("log", NewEvent("Noted", {}))
            local.until(lambda: equals(club.query(POSITIONS), [5]))
            club.redact("ada")
            local.until(lambda: equals(club.names(), []))
    else:
        club.redact("ada")
        assert club.losses() == ["outdated"]
        club.work() if way == "worker" else club.people.catch_up(club.store, club.path)
    assert (club.names(), club.losses()) == ([], [])
    club.redact("bob")  # the rebuilt rows have nothing of that handler
    assert club.losses() == []


def test_kept_rows_of_a_removed_handler_follow_an_erasure(local: Harness) -> None:
    club = Club(local)
    club.store.delete_stream("log")
    club.store.scavenge()
    club.deploy("Noted", version=1)
    with pytest.raises(RebuildRefused):
        club.work()
    club.worker.accept_loss("people")
    assert (club.work(), club.losses()) == (["ada", "bob", "cy"], [])
    club.redact("ada")
    assert club.losses() == ["outdated"]


def test_catch_up_does_not_repeat_a_refused_rebuild(local: Harness) -> None:
    """An application may call it every second, and each attempt would replay the store."""
    club = Club(local)
    club.redact("cy", None)
    calls: list[int] = []
    people = Projection("people")
    people.owns("people", store="shop", generated=["id"])
    people.on("Joined")(lambda tx, event: calls.append(event.position) or register(tx, event))
    for _ in range(3):
        assert people.catch_up(club.store, club.path).loss == "outdated"
    assert calls == [1, 2, 3]


@pytest.mark.parametrize("rebuilt_to", [1, 2])
def test_a_projector_reads_its_events_again_after_a_rebuild_in_batches(
    local: Harness, rebuilt_to: int
) -> None:
    """The rebuild has recorded the erasure, so nothing would remove an older copy of an event."""
    club = Club(local)
    club.deploy("Joined", batch=1)
    club.people.forget("t-1", club.path)

    def interrupt(done: int, _total: int) -> None:
        if done == rebuilt_to:
            raise InterruptedError

    def erase_and_rebuild(_done: int, _total: int) -> None:
        if club.names() == ["ada"] and club.ids() == [4]:
            club.redact("cy")
            with pytest.raises(InterruptedError):
                club.people.rebuild(club.store, club.path, atomic=False, on_progress=interrupt)

    club.people.catch_up(club.store, club.path, on_progress=erase_and_rebuild)
    assert club.names() == ["ada", "bob", "-"]


def test_a_table_that_a_migration_has_emptied_hides_no_erasure(local: Harness) -> None:
    club = Club(local)
    people = Projection("people", version=1)
    people.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS visits (shop TEXT)"))
    people.owns("people", store="shop", generated=["id"])
    people.owns("visits", store="shop")

    @people.on("Joined")
    def register_visit(tx: Any, event: Any) -> None:
        register(tx, event)
        tx.execute("INSERT INTO visits VALUES (?)", (event.store,))

    people.catch_up(club.store, club.path)
    club.store.delete_stream("bob")
    club.store.scavenge()
    club.redact("ada")
    people.catch_up(club.store, club.path)
    club.query("DELETE FROM visits")
    status = people.catch_up(club.store, club.path)
    assert "ada" in club.names()
    assert "erased values may remain" in status.error
    assert "docs/reference/errors.md" in status.error
