"""A restore from the bucket takes later erasures from the last states there."""

from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.shipping import replay
from tests.support.cli.fixtures import Shell
from tests.support.clock import Clock
from tests.support.shipping import Site, after_each_call, texts_in

pytestmark = pytest.mark.slow


@pytest.fixture
def before(site: Site) -> datetime:
    """A time at which the store "acme" has the streams "ada" and "bob"."""
    site.write("acme", "ada")
    time = site.write("acme", "bob")
    site.write("acme", "mistake")
    return time


def erase_ada(site: Site) -> None:
    site.clock.move(seconds=10)
    site.db.store("acme").tombstone_stream("ada")


def set_back(site: Site, at: datetime, **options: Any) -> operations.RestoredStore:
    site.clock.move(seconds=10)
    restored = operations.restore_store(site.db, "acme", at=at, replace=True, **options)
    site.shipper.ship()
    return restored


def test_the_last_state_has_the_records_after_a_lost_disk(site: Site, before: datetime) -> None:
    erase_ada(site)
    site.shipper.ship()
    assert site.restored("acme", before) == ["bob"]
    assert site.warnings("acme", before) == ()


def test_a_time_between_a_tombstone_and_its_scavenge_lacks_the_events(
    site: Site, before: datetime
) -> None:
    erase_ada(site)
    between = site.write("acme", "cy")
    site.clock.move(seconds=10)
    site.db.store("acme").scavenge()
    site.shipper.ship()
    with pyesdb.open(":memory:") as db:
        operations.restore_store(db, "acme", at=between, url=site.url)
        assert "ada" not in [event.stream for event in db.store("acme").read_all(hidden=True)]


def test_an_erasure_in_a_gap_is_repeated(site: Site, before: datetime) -> None:
    site.shipper.close()
    erase_ada(site)
    site.db.store("acme").scavenge()  # deletes the journal
    site.restart_shipper()
    site.shipper.ship()
    site.write("acme", "later")
    assert site.window("acme").gaps
    assert site.restored("acme", before) == ["bob"]


def test_the_erasure_and_the_undo_of_a_successor_count(site: Site, before: datetime) -> None:
    set_back(site, before)
    erase_ada(site)
    site.shipper.ship()
    assert site.restored("acme", before) == ["bob"]
    assert set_back(site, before).erasures == operations.ErasureCounts(repeated=1)
    assert set_back(site, before, undo_erasures=True).erasures.undone == 1
    assert site.restored("acme", before) == ["ada", "bob"]


def test_a_new_tenant_with_the_id_does_not_count(site: Site, before: datetime) -> None:
    site.db.remove_store("acme")
    site.write("acme", "ada")
    erase_ada(site)
    site.shipper.ship()
    assert site.restored("acme", before) == ["ada", "bob"]


def test_only_a_missing_record_costs_a_second_replay(
    site: Site, before: datetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_replays(at: datetime | None) -> int:
        replays.clear()
        site.restored("acme", at)
        return len(replays)

    replays: list[None] = []
    after_each_call(monkeypatch, replay._Replay, "apply", lambda: replays.append(None))
    set_back(site, before)
    assert count_replays(before) == 1
    erase_ada(site)
    site.db.store("acme").scavenge()
    after = site.write("acme", "later")
    set_back(site, after)
    assert [count_replays(at) for at in (before, after, None)] == [2, 1, 1]


def test_a_restore_is_refused_if_the_object_with_the_record_is_lost(
    site: Site, before: datetime
) -> None:
    set_back(site, before)
    erase_ada(site)
    site.shipper.ship()
    for path in site.objects("*", "acme"):
        path.unlink()
    with pyesdb.open(":memory:") as db:
        with pytest.raises(pyesdb.ConflictError, match="no readable store"):
            operations.restore_store(db, "acme", at=before, url=site.url)
        operations.restore_store(db, "acme", at=before, url=site.url, undo_erasures=True)
        assert texts_in(db.store("acme")) == ["ada", "bob"]
    set_back(site, before)  # the live store has the record
    assert texts_in(site.db.store("acme")) == ["bob"]


@pytest.mark.encryption
def test_an_encrypted_store_is_restored_and_recovered(tmp_path: Path, clock: Clock) -> None:
    with closing(
        Site(tmp_path, clock, config={"encryption": {"key": lambda _: "a1" * 32}})
    ) as site:
        site.write("acme", "ada")
        before = site.write("acme", "bob")
        set_back(site, before)
        erase_ada(site)
        site.shipper.ship()
        assert site.restored("acme", before) == ["bob"]
        assert texts_in(site.db.recover_store("acme", as_="old")) == ["bob"]
        assert set_back(site, before).erasures.repeated == 1
        assert site.db.store("acme").verify().problems == ()


def test_the_commands_count_and_undo_erasures(site: Site, before: datetime) -> None:
    erase_ada(site)
    site.shipper.ship()
    shell = Shell(site.data)
    restore = "store", "restore", "--store", "acme", "--at", before.isoformat(), "--replace"
    assert "1 repeated, 0 undone" in shell(*restore, "--dry-run").out
    plan = shell(*restore, "--dry-run", "--undo-erasures", "--json").documents[0]
    assert plan["erasures"] == {"repeated": 0, "undone": 1}
    assert shell(*restore, "--json").documents[0]["erasures"] == {"repeated": 1, "undone": 0}
    assert "0 repeated, 1 undone" in shell(*restore, "--undo-erasure-of", "ada").out
    erase_ada(site)
    shell("store", "recover", "acme", "--as", "kept")
    assert texts_in(site.db.store("kept")) == ["bob"]
