"""A client reconnects to a server that has another database, or an older copy of its directory."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import Append, HistoryChanged, NewEvent, select
from pyesdb.client import reconnecting
from pyesdb.client.blocking import OPEN_AFTER
from pyesdb.operations import back_up
from pyesdb.projections import Projection
from tests.support.contract.faces import AsyncFace, SyncFace
from tests.support.server.proxy import through_proxy
from tests.support.server.reading import SOON_S
from tests.support.server.tools import serving
from tests.support.waiting import until


def events(kind: str, count: int) -> list[NewEvent]:
    return [NewEvent(kind) for _ in range(count)]


class Servers:
    """Two servers behind one address. Both have the events 1 to 5, and the first 6 to 10, too."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        with pyesdb.open(folder / "first", durability="os") as db:
            db.store().append("s", events("Kept", 5))
            db.store().save_subscription("all", select.event_type("Kept", "Lost", "New"))
        shutil.copytree(folder / "first", folder / "older")
        self.first = self._open("first")
        self.first.store().append("s", events("Lost", 5))
        self.proxy = stack.enter_context(through_proxy(self._serve(self.first)))

    def _open(self, name: str) -> Any:
        return self._stack.enter_context(pyesdb.open(self._folder / name, durability="os"))

    def _serve(self, database: Any) -> int:
        server = self._stack.enter_context(serving(database, open_to_all=True))
        return server.port

    def replace(self, kind: str) -> Any:
        """Move the address to the second server; returns its store."""
        second = self._open("older" if kind.startswith("older") else "second")
        if kind == "restored":
            self.first.backup_store("default", self._folder / "backup")
            second.restore_backup(self._folder / "backup")
        if kind == "older-and-grown":
            second.store().append("s", events("New", 12))
        self.proxy.target = self._serve(second)
        self.proxy.cut()
        return second.store()


@pytest.fixture
def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    monkeypatch.setattr(reconnecting, "_RETRY_S", 0.001)
    with ExitStack() as stack:
        yield Servers(tmp_path, stack)


@pytest.fixture
def db(request: pytest.FixtureRequest, servers: Servers, runner: Any) -> Iterator[Any]:
    face = AsyncFace(runner) if getattr(request, "param", "") == "async" else SyncFace()
    with face.open(servers.proxy.url, timeout=SOON_S) as found:
        yield found


@pytest.mark.parametrize(
    ("db", "kind"),
    [("sync", "older"), ("async", "older-and-grown"), ("sync", "restored"), ("async", "empty")],
    indirect=["db"],
)
def test_old_handles_raise_history_changed_and_new_handles_work(
    servers: Servers, db: Any, kind: str
) -> None:
    store = db.store()
    follower, consumer = store.follow(), store.consume("all")
    assert [follower.get(SOON_S).position for _ in range(10)] == [*range(1, 11)]
    assert [consumer.get(SOON_S).position for _ in range(10)] == [*range(1, 11)]
    second = servers.replace(kind)
    head = second.stats().position
    for call in (
        lambda: follower.get(SOON_S),
        lambda: consumer.get(SOON_S),
        lambda: store.append("s", NewEvent("Refused")),
        lambda: store.read("s"),
        store.info,
    ):
        with pytest.raises(HistoryChanged):
            call()
    assert db.store().append("t", NewEvent("New")).position == head + 1
    with pytest.raises(HistoryChanged):
        store.stats()


@pytest.mark.parametrize("seen_by", ["append", "read", "selector"])
def test_a_client_detects_a_restored_store_that_has_grown_past_its_last_position(
    servers: Servers, db: Any, seen_by: str
) -> None:
    store = db.store()
    if seen_by == "append":
        store.append_many([Append("a", events("Lost", 1)), Append("b", events("Lost", 2))])
    elif seen_by == "read":
        assert len(list(store.read("s", backwards=True, limit=7))) == 7
    else:  # the selected events are in both histories
        follower = store.follow(select.event_type("Kept"))
        assert len(list(iter(lambda: follower.get(0), None))) == 5
    second = servers.replace("older-and-grown")
    with pytest.raises(HistoryChanged, match="has another event"):
        store.append("s", NewEvent("Refused"))
    assert second.stats().position == 17


def test_a_follower_that_has_read_nothing_notices_an_older_copy(servers: Servers, db: Any) -> None:
    follower = db.store().follow(after="end")
    servers.replace("older")
    with pytest.raises(HistoryChanged, match="ends at position 5, and this client saw 10"):
        follower.get(SOON_S)


@pytest.mark.parametrize("db", ["sync", "async"], indirect=True)
def test_a_new_handle_works_before_an_old_one_has_detected_the_changed_history(
    servers: Servers, db: Any
) -> None:
    old = db.store()
    old.append("s", NewEvent("Lost"))
    servers.replace("older")
    assert db.store().append("s", NewEvent("New")).position == 6
    with pytest.raises(HistoryChanged):
        old.version("s")


def test_the_second_connection_checks_the_history_too(servers: Servers, db: Any) -> None:
    old = db.store()
    old.append("s", NewEvent("Lost"))
    servers.replace("older")
    other = db.create_store("other")
    (second,) = db._backend.connection.blocking.values()
    for _ in range(OPEN_AFTER):
        other.version("s")
    until(lambda: other.version("s") and second._socket is not None)
    with pytest.raises(HistoryChanged):
        old.append("s", NewEvent("Refused"))
    assert db.store().stats().position == 5


def test_a_client_continues_after_a_reconnect_although_its_last_event_was_scavenged(
    servers: Servers, db: Any
) -> None:
    store = db.store()
    repeated = NewEvent("Lost", id=uuid4())
    assert [store.append("t", repeated).duplicate for _ in range(2)] == [False, True]
    servers.proxy.cut()
    assert store.version("t") == 0
    servers.first.store().remove_subscription("all")
    servers.first.store().delete_stream("t")
    assert servers.first.store().scavenge().events == 1
    servers.proxy.cut()
    assert store.append("s", NewEvent("E")).position == 12


def test_a_backup_round_keeps_the_catalog_record_of_the_previous_database(
    servers: Servers, tmp_path: Path
) -> None:
    folder = tmp_path / "backups"
    servers.first.save_template("tenant", max_events=50)
    with pyesdb.open(servers.proxy.url, timeout=SOON_S) as db:
        back_up(db, folder)
        [record] = folder.glob("catalog.*.json")
        before = record.read_bytes()
        servers.replace("empty")
        back_up(db, folder)
    assert record.read_bytes() == before
    assert len(list(folder.glob("catalog.*.json"))) == 2


def test_a_running_projection_ends_when_the_history_changes(
    servers: Servers, db: Any, tmp_path: Path
) -> None:
    projection = Projection("p")

    @projection.on()
    def replace_at_the_end(_: Any, event: Any) -> None:
        if event.position == 10:
            servers.replace("older-and-grown")

    with pytest.raises(HistoryChanged):
        projection.run(db.store(), tmp_path / "model.db")
