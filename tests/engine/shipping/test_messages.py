"""The warnings, advice and times that continuous backup shows to an operator."""

import shutil
from datetime import datetime

import pytest

from pyesdb import operations
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.cli.fixtures import Shell, run_here
from tests.support.shipping import Site


@pytest.mark.parametrize("state", ["idle", "unshipped", "pack lost", "removed"])
def test_a_recent_time_gets_a_warning_only_if_changes_may_be_missing(
    site: Site, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    site.write("acme", "first")
    site.write("acme", "second", ship=state != "unshipped")
    site.shipper.close()
    monkeypatch.setattr(Shipper, "ship", lambda _: None)  # or the restore would ship first
    if state == "pack lost":
        site.objects("pack.*")[-1].unlink()
    if state == "removed":
        site.db.remove_store("acme")
    site.clock.move(seconds=60)
    store = operations.restore_store(site.db, "acme", at=site.clock.now, as_="copy")
    assert len(store.warnings) == (0 if state == "idle" else 1)


@pytest.mark.parametrize("is_folded", [False, True])
def test_an_idle_shipper_refills_an_emptied_bucket(
    site: Site, caplog: pytest.LogCaptureFixture, is_folded: bool
) -> None:
    site.write("acme", "first")
    if is_folded:
        site.shipper.fold()
        site.shipper.ship()
    shutil.rmtree(site.bucket)
    site.clock.move(seconds=3600)
    site.shipper.ship()
    site.shipper.ship()
    assert site.restored("acme") == ["first"]
    assert caplog.text.count("has disappeared") == 1


def test_restore_errors_give_advice_about_the_bucket(site: Site) -> None:
    site.write("acme", "first")
    shell = Shell(site.data.with_name("new"))
    for command in (("store", "restore"), ("backup", "list"), ("backup", "test")):
        assert "Next: use the URL" in shell(*command, "--from", site.url + "/typo", code=3).err
    for option in (("--store", "typo"), ("--at", "2001-01-01T00:00Z")):
        assert "backup list" in shell("store", "restore", "--from", site.url, *option, code=3).err


def test_the_listed_start_of_the_window_can_be_restored(site: Site) -> None:
    site.clock.move(seconds=0.25)
    site.write("acme", "first")
    _, day, time, *_ = run_here("backup", "list", "acme", "--from", site.url).lines[1].split()
    assert run_here("backup", "test", "acme", "--from", site.url, "--at", f"{day} {time}").code == 0


def test_the_listed_end_of_the_window_includes_the_last_change(site: Site) -> None:
    site.clock.move(seconds=0.25)
    for text in "ab":
        site.write("acme", text)
    *_, day, time = run_here("backup", "list", "acme", "--from", site.url).lines[1].split()
    assert site.restored("acme", datetime.fromisoformat(f"{day}T{time}")) == ["a", "b"]
