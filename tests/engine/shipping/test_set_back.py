"""`restore_store(replace=True)` and `store restore --replace` set a store back to a time."""

import re
from contextlib import closing
from datetime import datetime

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.cli import failures
from pyesdb.engine.node import reconcile
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.model.error_text import to_message
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.cli.fixtures import Shell, run_here
from tests.support.server.tools import Serving
from tests.support.shipping import Site, texts_in


def set_back(site: Site, at: datetime | None, url: str | None = None) -> list[str]:
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=at, replace=True, url=url)
    site.shipper.ship()
    return texts_in(site.db.store("acme"))


@pytest.mark.parametrize("has_url", [False, True])
def test_a_later_time_undoes_the_undo(site: Site, *, has_url: bool) -> None:
    url = site.url if has_url else None
    early = site.write("acme", "first")
    late = site.write("acme", "second")
    assert set_back(site, early, url) == ["first"]
    between = site.write("acme", "third")
    assert set_back(site, late, url) == ["first", "second"]
    assert set_back(site, between, url) == ["first", "third"]


def test_the_bucket_restores_a_store_with_the_gap_of_a_set_back(site: Site) -> None:
    early = site.write("acme", "first")
    site.write("acme", "undone")
    set_back(site, early)
    site.restart_shipper()
    third = site.write("acme", "third")
    site.write("acme", "fourth")
    assert site.restored("acme") == ["first", "third", "fourth"]
    assert set_back(site, third) == ["first", "third"]
    assert set_back(site, None) == ["first", "third"]
    site.write("acme", "fifth")
    assert [event.position for event in site.db.store("acme").read_all()] == [1, 3, 5]
    (verified,) = operations.verify_restore(site.url, stores=["acme"]).stores
    assert verified.warnings == ()


def test_the_bucket_keeps_the_floor_of_a_set_back_before_any_append(site: Site) -> None:
    early = site.write("acme", "first")
    site.write("acme", "undone")
    set_back(site, early)
    between = site.write("other", "first")
    site.write("acme", "third")
    with pyesdb.open(":memory:") as target:
        operations.restore_store(target, "acme", at=between, url=site.url)
        assert target.store("acme").append("s", pyesdb.NewEvent("E")).position == 3


def test_an_append_during_the_restore_reaches_the_bucket(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    early = site.write("acme", "first")
    times: list[datetime] = []

    def append(step: str) -> None:
        if step == "draft proved" and not times:
            times.append(site.write("acme", "second", ship=False))
            site.clock.move(seconds=10)

    monkeypatch.setattr(reconcile, "hook", append)
    assert set_back(site, early) == ["first"]
    assert set_back(site, times[0]) == ["first", "second"]


def write_unshipped(site: Site) -> tuple[datetime, datetime]:
    """Leave two events to the next run of `backup ship`. Returns the times of the first two."""
    shipped = site.write("acme", "first")
    site.shipper.close()
    wanted = site.write("acme", "second", ship=False)
    site.write("acme", "mistake", ship=False)
    return shipped, wanted


def test_a_set_back_ships_first(site: Site) -> None:
    _, wanted = write_unshipped(site)
    restored = operations.restore_store(site.db, "acme", at=wanted, replace=True)
    assert (texts_in(site.db.store("acme")), restored.warnings) == (["first", "second"], ())


@pytest.mark.parametrize("obstacle", ["url", "failure"])
def test_a_set_back_that_cannot_ship_names_the_last_time(
    site: Site, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    def fail(_: Shipper) -> None:
        raise pyesdb.Unavailable("The bucket refuses uploads.")

    shipped, wanted = write_unshipped(site)
    monkeypatch.setattr(Shipper, "ship", fail)
    url = site.url if obstacle == "url" else None
    with pytest.raises(pyesdb.RequestError, match="could undo too much") as caught:
        operations.restore_store(site.db, "acme", at=wanted, replace=True, url=url)
    assert texts_in(site.db.store("acme")) == ["first", "second", "mistake"]
    last = datetime.fromisoformat(str(caught.value).rpartition(" ")[2])
    assert shipped <= last < wanted
    operations.restore_store(site.db, "acme", at=last, replace=True, url=url)
    assert texts_in(site.db.store("acme")) == ["first"]


def test_a_dry_run_ships_nothing_and_names_the_command(site: Site) -> None:
    _, wanted = write_unshipped(site)
    words = "store", "restore", "--store", "acme", "--at", wanted.isoformat(), "--replace"
    answer = run_here(*words, "--dry-run", "--data", str(site.data))
    assert (answer.code != 0, "pyesdb backup ship" in answer.err) == (True, True)
    assert run_here(*words, "--data", str(site.data)).code == 0


def test_a_staging_database_is_refreshed_from_an_idle_one(site: Site) -> None:
    site.write("acme", "first")
    site.clock.move(hours=8)
    with pyesdb.open(":memory:") as staging:
        for _ in range(2):
            operations.restore_store(staging, "acme", at=site.clock.now, replace=True, url=site.url)
            site.clock.move(hours=1)
        assert texts_in(staging.store("acme")) == ["first"]


@pytest.mark.parametrize("has_url", [False, True])
@pytest.mark.parametrize("is_removed", [False, True])
def test_an_idle_store_is_set_back_to_a_time_after_the_last_round(
    site: Site, *, is_removed: bool, has_url: bool
) -> None:
    site.write("acme", "first")
    if is_removed:
        site.db.remove_store("acme")
        site.shipper.ship()
    site.clock.move(minutes=5)
    assert set_back(site, site.clock.now, site.url if has_url else None) == ["first"]


@pytest.mark.parametrize("change", ["truncation", "removal"])
def test_a_store_with_another_unshipped_change_is_not_idle(site: Site, change: str) -> None:
    site.write("acme", "first")
    site.shipper.close()
    site.clock.move(minutes=5)
    if change == "removal":
        site.db.store("acme").append("s", pyesdb.NewEvent("E"))
        site.db.remove_store("acme")
    else:
        site.db.store("acme").truncate_stream("first", before_version=1)
    site.clock.move(minutes=5)
    with pytest.raises(pyesdb.RequestError, match="could undo too much"):
        operations.restore_store(site.db, "acme", at=site.clock.now, replace=True, url=site.url)


def test_a_redaction_does_not_end_the_undo(site: Site) -> None:
    site.db.create_store("acme", allow_redaction=True)
    early = site.write("acme", "name")
    site.clock.move(seconds=10)
    site.db.store("acme").redact(1, whole_data=b"***", reason="ticket 7", elsewhere_ok=True)
    redacted = site.clock.now
    assert set_back(site, early) == ["***"]
    site.write("acme", "later")
    assert set_back(site, redacted) == ["***"]


@pytest.mark.slow
@pytest.mark.parametrize("target", ["directory", "server"])
@pytest.mark.parametrize("source", ["own bucket", "url", "file"])
def test_the_command_counts_the_undone_events(site: Site, source: str, target: str) -> None:
    early = site.write("acme", "first")
    site.db.backup_store("acme", file := site.data.with_name("acme.backup"))
    site.write("acme", "second")
    site.db.update_store("acme", max_events=9, max_count=7)
    site.write("acme", "third")
    words = {
        "own bucket": ["--store", "acme", "--at", early.isoformat()],
        "url": ["--store", "acme", "--at", early.isoformat(), "--from", site.url],
        "file": [str(file)],
    }[source]
    token = operations.add_token(site.db, "ops", stores=["*"], may=["admin"])
    with closing(Serving(site.db, ServiceOptions({}))) as server:
        url = f"pyesdb://{token}@127.0.0.1:{server.port}"
        place = ["--url", url] if target == "server" else ["--data", str(site.data)]
        command = ["store", "restore", *words, "--replace", *place]
        (plan,) = run_here(*command, "--dry-run", "--json").documents
        assert (plan["undone"], plan["settings"]) == (2, {"max_count": None})
        answer = run_here(*command, "--dry-run")
        assert "undoes 2 events. The setting max_count goes back from 7 to none." in answer.out
        assert "consumers repeat" in answer.out
        assert site.db.trash() == []
        assert not list((site.data / "drafts").iterdir())
        answer = run_here(*command, "--yes")
        assert (answer.code, "warning" in answer.err) == (0, False), answer
        assert texts_in(site.db.store("acme")) == ["first"]
        (plan,) = run_here(*command, "--dry-run", "--json").documents
        assert (plan["undone"], plan["settings"]) == (0, {})


def test_a_dry_run_is_refused_like_the_restore(site: Site) -> None:
    site.write("acme", "first")
    site.write("other", "foreign")
    command = "store", "restore", "--store", "other", "--as", "acme", "--replace"
    for option in "--dry-run", "--yes":
        answer = run_here(*command, option, "--data", str(site.data))
        assert answer.code != 0
        assert "shares no history" in answer.err


def test_only_one_store_can_be_replaced(site: Site) -> None:
    answer = Shell(site.data)("store", "restore", "--from", site.url, "--replace", code=2)
    assert "--replace needs PATH or --store" in answer.err


def test_a_time_before_the_first_base_names_the_times_on_both_sides(site: Site) -> None:
    early = site.write("acme", "first")
    site.write("acme", "second")
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=early, replace=True)
    site.clock.move(seconds=10)
    uncovered = site.clock.now
    site.clock.move(seconds=10)
    site.write("acme", "mistake")
    with pytest.raises(pyesdb.RequestError, match="does not cover") as caught:
        set_back(site, uncovered)
    times = re.search(r"earlier (\S+) \(before it was .* the later (\S+) ", str(caught.value))
    assert times is not None
    assert set_back(site, datetime.fromisoformat(times[1])) == ["first", "second"]
    assert set_back(site, datetime.fromisoformat(times[2])) == ["first", "mistake"]
    assert set_back(site, early) == ["first"]


def test_the_list_shows_the_gap_until_the_first_base(site: Site) -> None:
    early = site.write("acme", "first")
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=early, replace=True)
    site.clock.move(seconds=10)
    uncovered = site.clock.now
    site.write("acme", "second")
    site.write("other", "first")
    old, new = operations.backup_windows(site.db, "acme")
    assert old.removed is not None
    assert new.since is not None
    assert old.removed < uncovered < new.since
    assert (new.gap_before, new.gaps) == ((old.removed, new.since), ())
    assert [w for w in operations.backup_windows(site.db) if w.gap_before] == [new]
    command = "backup", "list", "acme", "--from", site.url
    assert f"{old.removed:%H:%M:%S}Z to " in run_here(*command).lines[2]
    gap = run_here(*command, "--json").documents[1]["gap_before"]
    assert tuple(map(datetime.fromisoformat, gap)) == new.gap_before


def test_the_gap_begins_at_the_last_removal_of_a_store_with_the_id(site: Site) -> None:
    site.write("older", "first")
    site.write("acme", "first")
    site.db.remove_store("acme")
    site.db.remove_store("older")
    site.db.recover_store("older", as_="acme")
    covered = site.write("acme", "second")
    site.clock.move(seconds=10)
    site.db.remove_store("acme")
    site.clock.move(seconds=10)
    site.write("acme", "third")
    (gap,) = [w.gap_before for w in operations.backup_windows(site.db, "acme") if w.gap_before]
    assert covered < gap[0]


def test_a_time_between_two_quick_set_backs_warns(site: Site) -> None:
    early = site.write("acme", "first")
    late = site.write("acme", "second")
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=early, replace=True)
    between = site.write("acme", "third", ship=False)
    site.clock.move(seconds=10)
    operations.restore_store(site.db, "acme", at=early, replace=True, url=site.url)
    site.write("acme", "fourth")
    gap = site.window("acme").gap_before
    assert gap is not None
    assert gap[0] < between < gap[1]
    (warning,) = operations.restore_store(site.db, "acme", at=between, as_="between").warnings
    assert "was replaced or removed" in warning
    with pytest.raises(pyesdb.RequestError, match="could undo too much"):
        operations.restore_store(site.db, "acme", at=between, replace=True)
    assert operations.restore_store(site.db, "acme", at=late, as_="late").warnings == ()


def test_the_command_explains_a_time_before_the_requested_one(site: Site) -> None:
    site.write("acme", "first")
    site.clock.move(seconds=100)
    command = "store", "restore", "--store", "acme", "--replace", "--data", str(site.data)
    for option in "--dry-run", "--yes":
        answer = run_here(*command, "--at", site.clock.now.isoformat(), option)
        assert "no change from then until the requested time" in answer.out


def test_the_command_says_how_to_allow_redaction(site: Site) -> None:
    site.write("acme", "first")
    with pytest.raises(pyesdb.InvalidConfig, match="Set its setting") as caught:
        site.db.store("acme").redact(1, whole_data=b"***", reason="ticket 7", elsewhere_ok=True)
    advice = to_message(caught.value).render(failures.TERMS).split("`")[1]
    words = advice.replace("ID", "acme").split()[1:]
    assert run_here(*words, "--data", str(site.data)).code == 0
    assert site.db.store("acme").info().config.allow_redaction
