"""Only an explicit value shortens the window, with a warning and a day to correct it."""

import shutil
from datetime import datetime, timedelta

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.backups.events import append_event
from pyesdb.engine.node.catalog.shipping import WINDOW_SET, Window
from pyesdb.engine.shipping import shipper, windows
from tests.support.cli.fixtures import Shell
from tests.support.shipping import Site


def write_weeks(site: Site, **options: timedelta) -> datetime:
    """Write a base a week for four weeks. Returns the first time."""
    site.shipper.close()
    times = []
    for _ in range(4):
        site.clock.move(days=7)
        times.append(site.write("acme", "a", ship=False))
        operations.ship(site.db, site.url, **options)
    return times[0]


@pytest.mark.parametrize("step", ["command", "function", "erasure", "restore"])
def test_the_configured_backup_window_persists_across_runs(site: Site, step: str) -> None:
    first = write_weeks(site, window=timedelta(days=90))
    if step == "restore":
        with pyesdb.open(":memory:") as new:
            operations.restore_database(new, site.url)
            operations.ship(new, site.url, window=timedelta(days=30))
            assert "shrinks to 30d" in operations.backup_status(new).notices[0]
        return
    for _ in range(2):
        if step == "command":
            assert not Shell(site.data)("backup", "ship", site.url, "--once").err
        elif step == "function":
            operations.ship(site.db, site.url)
        else:
            assert operations.erase_backups(site.db, "default")
        site.clock.move(days=2)
    assert site.window("acme").since == first


@pytest.mark.parametrize(("value", "shown"), [("3s", "3s"), ("360s", "6min"), ("9d", "9d")])
def test_a_shorter_window_applies_after_a_day(site: Site, value: str, shown: str) -> None:
    first, shell = write_weeks(site, window=timedelta(days=90)), Shell(site.data)
    for _ in range(2):
        warning = shell("backup", "ship", site.url, "--once", "--window", value).err
        assert f"shrinks to {shown} at 2100-01-30T00:00:40Z" in warning
        assert site.window("acme").since == first
        site.clock.move(hours=23)
    shell("backup", "ship", site.url, "--once")
    assert site.window("acme").since > first


def test_a_mistyped_window_can_be_corrected_before_it_applies(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, shell = write_weeks(site, window=timedelta(days=90)), Shell(site.data)
    monkeypatch.setenv("PYESDB_BACKUP_WINDOW", "90s")
    shell("backup", "ship", site.url, "--once")
    assert "shrinks" in shell("backup", "status").err
    assert any("shrinks" in each.what for each in operations.doctor(site.data, environ={}).findings)
    monkeypatch.setenv("PYESDB_BACKUP_WINDOW", "90d")
    shell("backup", "ship", site.url, "--once")
    site.clock.move(days=2)
    assert not shell("backup", "ship", site.url, "--once").err
    assert site.window("acme").since == first


@pytest.mark.slow
def test_a_rebuilt_catalog_does_not_apply_a_shorter_window_early(site: Site) -> None:
    first = write_weeks(site, window=timedelta(days=90))
    operations.ship(site.db, site.url, window=3)
    site.close()
    shutil.rmtree(site.data / "stores" / "$system")
    operations.rebuild_catalog(site.data)
    site.clock.move(hours=2)
    with pyesdb.open(site.data, durability="os") as db:
        operations.ship(db, site.url)
    assert site.window("acme").since == first


@pytest.mark.slow
def test_a_database_that_has_started_empty_inherits_the_window(site: Site) -> None:
    site.shipper.close()
    site.write("acme", "a", ship=False)
    operations.ship(site.db, site.url, window=timedelta(days=90))
    with pyesdb.open(":memory:") as new:
        operations.ship(new, site.url)
        assert operations.restore_if_empty(new, site.url)
        operations.ship(new, site.url, window=timedelta(days=30))
        assert ["shrinks" in each for each in operations.backup_status(new).notices] == [True]


def test_the_default_window_does_not_replace_the_window_that_another_node_has_set(
    site: Site,
) -> None:
    node, longer = node_of(site.db), Window(90 * windows.GRACE_US)
    with pytest.MonkeyPatch.context() as unrecorded:
        unrecorded.setattr(shipper.Shipper, "_record_window", lambda _: False)
        site.write("acme", "a")
    folder = {"url": site.url, "database": node.database}
    append_event(node, WINDOW_SET, {"window": {"length": longer.length}, "folder": folder})
    site.shipper.ship()
    assert node.catalog.shipping.window == longer


@pytest.mark.slow
def test_a_longer_window_keeps_a_replaced_store_from_the_first_round_on(site: Site) -> None:
    early = site.write("acme", "a")
    site.clock.move(seconds=10)
    site.db.remove_store("acme")
    operations.restore_store(site.db, "acme", at=early)
    site.db.store("acme").scavenge()
    site.shipper.close()
    site.clock.move(days=8)
    operations.ship(site.db, site.url, window=timedelta(days=90))
    assert site.restored("acme", early) == ["a"]


@pytest.mark.parametrize(("value", "warns"), [("6min", True), ("2d", False)])
def test_the_first_window_setting_warns_only_if_it_is_shorter_than_a_day(
    site: Site, value: str, warns: bool
) -> None:
    site.shipper.close()
    answer = Shell(site.data)("backup", "ship", site.url, "--once", "--window", value)
    assert bool(answer.err) == warns


@pytest.mark.parametrize("days", [7, 90])
def test_an_unrecorded_window_is_inferred_from_the_bucket(site: Site, days: int) -> None:
    with pytest.MonkeyPatch.context() as unrecorded:
        unrecorded.setattr(shipper.Shipper, "_record_window", lambda _: False)
        unrecorded.setattr(windows, "choose_window", lambda _, wanted, *__: Window(wanted))
        first = write_weeks(site, window=timedelta(days=days))
    for _ in range(2):
        site.clock.move(days=8)
        site.write("acme", "b", ship=False)
        operations.ship(site.db, site.url)
    assert (site.window("acme").since == first) == (days == 90)
    assert any("unknown" in each for each in operations.backup_status(site.db).notices) == (
        days == 90
    )
