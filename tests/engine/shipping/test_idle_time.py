"""The times that a span covers: idle time before a gap or a loss, and times from a wrong clock."""

from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.store.writing import journal
from tests.support.shipping import Site

SECOND = timedelta(seconds=1)


def write_into_a_gap(site: Site, text: str) -> None:
    site.write("acme", text, ship=False)
    journal.clear(site.data / "stores/acme")
    site.clock.move(seconds=10)
    site.shipper.ship()


def assert_covers_only(site: Site, time: datetime, error: type[Exception]) -> None:
    assert site.restored("acme", time) == ["a"]
    with pytest.raises(error, match=f"{time:%T}Z"):
        site.restored("acme", time + SECOND)


@pytest.mark.parametrize("is_folded", [False, True])
def test_a_gap_begins_at_the_last_complete_shipping_round(site: Site, is_folded: bool) -> None:
    changed = site.write("acme", "a")
    last_round = site.write("default", "x")
    write_into_a_gap(site, "b")
    site.write("default", "y")
    if is_folded:
        site.shipper.fold()
    assert_covers_only(site, last_round, pyesdb.RequestError)
    assert site.window("acme").gaps == ((last_round, changed + 30 * SECOND),)


@pytest.mark.parametrize("way", ["restarted", "same shipper"])
def test_idle_rounds_extend_the_restorable_time_although_they_write_nothing(
    site: Site, way: str
) -> None:
    site.write("acme", "a")
    site.clock.move(minutes=30)
    site.shipper.ship()
    last_round = site.clock.now
    if way == "restarted":
        site.restart_shipper()
    write_into_a_gap(site, "b")
    assert_covers_only(site, last_round, pyesdb.RequestError)


def test_idle_rounds_do_not_extend_the_restorable_time_past_a_lost_pack(site: Site) -> None:
    first = site.write("acme", "a")
    site.write("acme", "b")
    site.clock.move(minutes=30)
    site.shipper.ship()
    site.objects("pack.*")[-1].unlink()
    site.restart_shipper()
    write_into_a_gap(site, "c")
    assert_covers_only(site, first, pyesdb.RequestError)


def damage_entries(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


@pytest.mark.parametrize("damage", [Path.unlink, damage_entries])
def test_times_before_a_lost_pack_stay_restorable(
    site: Site, damage: Callable[[Path], object]
) -> None:
    site.write("acme", "a")
    last_round = site.write("default", "x")
    site.write("acme", "b")
    lost = site.objects("pack.*")[-1]
    site.write("default", "y")
    damage(lost)
    assert_covers_only(site, last_round, pyesdb.Corrupt)
    assert not operations.verify_restore(site.url, at=last_round).errors


def test_a_round_with_a_wrong_clock_does_not_cover_a_later_gap(site: Site) -> None:
    site.write("acme", "a")
    site.clock.move(minutes=30)
    site.write("default", "x")
    site.clock.move(minutes=-30)
    write_into_a_gap(site, "b")
    with pytest.raises(pyesdb.RequestError):
        site.restored("acme", site.clock.now - 5 * SECOND)


@pytest.mark.parametrize("is_shipped_meanwhile", [False, True])
def test_an_append_with_the_clock_a_year_ahead_leaves_later_times_restorable(
    site: Site, is_shipped_meanwhile: bool
) -> None:
    site.write("acme", "a")
    site.clock.move(days=365)
    site.write("acme", "b", ship=is_shipped_meanwhile)
    site.clock.move(days=-365)
    times = [site.write("acme", text) for text in "cd"]
    assert [site.restored("acme", time) for time in times] == [list("abc"), list("abcd")]
    for text in "efg":  # new bases replace the old ones
        site.clock.move(days=8)
        times.append(site.write("acme", text))
        site.shipper.ship()
        site.shipper.fold()
    assert site.restored("acme", times[-2]) == list("abcdef")
    assert site.window("acme").since == times[-2]


def test_changes_made_while_the_clock_was_behind_do_not_appear_in_earlier_restores(
    site: Site,
) -> None:
    times = [site.write("acme", text) for text in "abc"]
    site.clock.move(days=-365)
    site.write("acme", "d")
    write_into_a_gap(site, "e")
    site.clock.move(days=365)
    site.write("acme", "f")
    assert [site.restored("acme", time) for time in times[:2]] == [["a"], ["a", "b"]]
    assert site.restored("acme") == list("abcdef")
