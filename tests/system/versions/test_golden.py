"""Files written by any landed version open in this one (never regenerated here)."""

import json
import tarfile
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import directory
from pyesdb.engine.sqlite import files, formats
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.runtime.telemetry.clock import set_source
from tests.support.golden.files import EMAILS_WITHOUT_ADA, list_emails
from tests.support.golden.look import HERE, UNRELEASED, continued, look
from tests.support.golden.make import append_keyed, append_with_context, numbered
from tests.support.verify.tools import told

FORMATS = [int(path.stem.removeprefix("format-")) for path in sorted(HERE.glob("format-*.json"))]


def test_every_released_format_has_a_fixture() -> None:
    assert list(range(1, directory.FORMAT + 1)) == FORMATS + UNRELEASED


@pytest.fixture(params=FORMATS)
def golden(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """A copy of the database and what was seen in it when it was written, at that time."""
    with tarfile.open(HERE / f"format-{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path)
        written_s = max(member.mtime for member in tar)
    seen = json.loads((HERE / f"format-{request.param}.json").read_text("utf-8"))
    set_source(lambda: int(written_s + 60) * 1_000_000_000)  # later, its trash would be erased
    yield tmp_path / "data", seen
    set_source(None)


def test_each_fixture_reads_as_recorded(golden: tuple[Path, dict[str, Any]]) -> None:
    base, seen = golden
    found = json.loads(json.dumps(look(base)))
    seen.pop("continued", None)
    for key, wanted in seen.items():
        assert found[key] == wanted, key
    assert look(base) == look(base)


def test_every_file_of_a_fixture_verifies(golden: tuple[Path, dict[str, Any]]) -> None:
    base, seen = golden
    paths = sorted(base.rglob("store.db"))
    assert len(paths) > len(seen["stores"])
    for path in paths:
        found = verify_file(path, {"store": path.parent.name.split(".")[0]})
        assert told(found) == []
    with pyesdb.open(base) as db:
        for name in seen["stores"]:
            assert db.store(name).verify().ok


def test_each_fixture_opens_read_only(golden: tuple[Path, dict[str, Any]]) -> None:
    base, seen = golden
    with pyesdb.open(base, read_only=True) as db:
        for name, content in seen["content"].items():
            assert [e.position for e in db.store(name).read_all(system=True, hidden=True)] == [
                event[0] for event in content["events"]
            ]


def test_each_fixture_accepts_persistent_subscriptions(golden: tuple[Path, dict[str, Any]]) -> None:
    """Its file may lack the indexes of deliveries."""
    base, seen = golden
    with pyesdb.open(base) as db:
        for name, content in seen["content"].items():
            store = db.store(name)
            store.save_subscription("sub", pyesdb.select.everything, max_retries=0)
            wanted = [event[0] for event in content["events"]]
            got = []
            with store.consume("sub", hidden=True) as consumer:
                while (event := consumer.get(0)) is not None:
                    got.append(event.position)
                    consumer.nack(event, "park" if event.position == wanted[0] else "skip")
            assert set(got) <= set(wanted)
            assert [parked.event.position for parked in store.parked("sub")] == [wanted[0]]
            assert store.verify().ok


def test_each_fixture_accepts_deferred_events(golden: tuple[Path, dict[str, Any]]) -> None:
    """Its file lacks their index until its machine version is raised."""
    with pyesdb.open(golden[0], read_only=True) as db:
        assert all(info.deferred == 0 for info in db.store().subscriptions())
    with pyesdb.open(golden[0]) as db:
        store = db.store()
        store.save_subscription("sub", pyesdb.select.stream("order-1"))
        with store.consume("sub", hidden=True) as consumer:
            consumer.defer(consumer.get(60), until=timedelta(days=1))
        assert store.subscription_info("sub").deferred == 1
        assert store.verify().ok


def test_appends_continue_at_the_end_of_each_fixture(golden: tuple[Path, dict[str, Any]]) -> None:
    base, seen = golden
    with pyesdb.open(base) as db:
        for name, content in seen["content"].items():
            store = db.store(name)
            last = content["versions"]["order-1"]
            result = store.append("order-1", NewEvent("More"), expected=last)
            assert (result.version, result.position) == (last + 1, content["head"] + 1)
            with pytest.raises(pyesdb.StreamTombstoned):
                store.append("never-again", NewEvent("More"))
            with pytest.raises(pyesdb.TrackingConflict):
                store.append("order-1", NewEvent("More"), tracking=("feed", 17))
            with pytest.raises(pyesdb.CommandMismatch):
                store.append("order-1", NewEvent("More"), command_id=UUID(int=1000))
            scavenged = store.scavenge()
            holder = {"rich": "kept", "revised": "second"}.get(name)
            assert scavenged.events >= 1 or scavenged.held_by == (holder,)
        with pytest.raises(pyesdb.StoreNotFound, match="trash"):
            db.store("removed").version("s")
        made = db.create_store("removed")
        assert list(made.read_all(hidden=True)) == []
    for name in seen["content"]:  # the first write has migrated the file
        with closing(files.open_reader(base / "stores" / name / "store.db")) as connection:
            assert formats.format_of(connection) == formats.FORMAT


@pytest.mark.parametrize("golden", [number for number in FORMATS if number >= 4], indirect=True)
def test_event_keys_redactions_and_replaced_subscriptions_of_a_fixture_still_apply(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    with pyesdb.open(golden[0]) as db:
        store = db.store("revised")
        append_keyed(store, 2, 3)
        assert [event.json()["n"] for event in store.read("keyed")] == [1, 2, 3]
        original = numbered(130, "A", "B")
        assert store.append("traced", original, expected=pyesdb.StreamState.NO_STREAM).duplicate
        with pytest.raises(pyesdb.SubscriptionAlreadyExists):
            store.save_subscription("first", pyesdb.select.everything)
        store.remove_subscription("second")
        assert store.scavenge().erased
        assert store.verify().ok


@pytest.mark.parametrize("golden", [number for number in FORMATS if number >= 5], indirect=True)
def test_the_deletion_and_the_truncation_of_a_fixture_can_be_undone(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    with pyesdb.open(golden[0]) as db:
        store = db.store("recovered")
        for stream, count, had_deadline in ("deleted", 2, True), ("truncated", 3, False):
            result = store.recover_stream(stream)
            assert (result.events, result.snapshots_dropped) == (2, 1)
            assert result.deadlines_cancelled == had_deadline
            assert [event.version for event in store.read(stream)] == list(range(count))
        assert [s.source for s in store.list_snapshots() if s.stream == "truncated"] == ["early"]
        with pytest.raises(pyesdb.StreamNotRecoverable):
            store.recover_stream("undone")
        assert store.verify().ok


@pytest.mark.parametrize("golden", [number for number in FORMATS if number < 5], indirect=True)
def test_only_a_truncation_from_after_the_upgrade_can_be_undone(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    with pyesdb.open(golden[0]) as db:
        store = db.store()
        with pytest.raises(pyesdb.StreamNotRecoverable):
            store.recover_stream("order-3")
        store.truncate_stream("order-2", before_version=1)
        assert store.recover_stream("order-2").events == 1
        assert store.verify().ok


@pytest.mark.parametrize("golden", [number for number in FORMATS if number >= 5], indirect=True)
def test_a_retry_with_another_context_repeats_the_append_of_a_fixture(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    with pyesdb.open(golden[0]) as db:
        assert append_with_context(db, "recovered", "bob").duplicate
        (event,) = db.store("recovered").read("signed")
        assert (event.metadata["user"], event.metadata["tracestate"]) == ("ada", "user=ada")


@pytest.mark.parametrize("golden", [number for number in FORMATS if number >= 7], indirect=True)
def test_the_deploys_of_a_fixture_still_apply(golden: tuple[Path, dict[str, Any]]) -> None:
    def drain(name: str) -> list[str]:
        types: list[str] = []
        with store.consume(name) as consumer:
            while (event := consumer.get(0)) is not None:
                types.append(event.type)
                consumer.ack(event)
        return types

    with pyesdb.open(golden[0]) as db:
        store = db.store("deployed")
        assert drain("renamed") == ["New"]
        assert drain("recent") == ["After", "Visible"]
        for name in "retired", "replaced":
            with pytest.raises(pyesdb.SubscriptionAlreadyExists):
                store.save_subscription(name, pyesdb.select.everything, exist_ok=True)


@pytest.mark.parametrize("golden", [number for number in FORMATS if number >= 7], indirect=True)
def test_the_erasures_and_the_tokens_of_a_fixture_still_apply(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    with pyesdb.open(golden[0]) as db:
        for name in "forgotten", "set-back":
            assert list_emails(db.store(name)) == EMAILS_WITHOUT_ADA
        with pytest.raises(pyesdb.ConflictError, match="token"):
            db.create_store("departed")


def test_new_commands_on_a_fixture_give_the_recorded_outcomes_and_hash_chain(
    golden: tuple[Path, dict[str, Any]],
) -> None:
    base, seen = golden
    if "continued" not in seen:
        pytest.skip("the rules of its machine version are history: its files are upgraded")
    assert json.loads(json.dumps(continued(base))) == seen["continued"]
