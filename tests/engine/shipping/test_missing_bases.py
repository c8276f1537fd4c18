"""A store stays restorable if its base is deleted, or if a set-back has no base yet."""

from datetime import datetime
from typing import NoReturn

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.backups import journals
from pyesdb.engine.shipping import bases
from pyesdb.engine.shipping.shipper import Shipper
from tests.support.shipping import Site, texts_in


def fail(*_: object) -> NoReturn:
    raise pyesdb.Unavailable("The bucket refuses uploads.")


def ship_without_bases(site: Site) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bases, "write_base", fail)
        with pytest.raises(pyesdb.Unavailable):
            site.shipper.ship()


# -- a deleted base


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_deleted_base_is_written_again(site: Site, *, is_idle: bool, restarts: bool) -> None:
    site.write("acme", "first")
    site.write("other", "first")
    kept = site.objects("*.base.*", "other")
    site.objects("*.base.*", "acme")[0].unlink()
    site.clock.move(days=1)
    if restarts:
        site.restart_shipper()
    site.write("other" if is_idle else "acme", "second")
    assert site.restored("acme") == (["first"] if is_idle else ["first", "second"])
    assert site.objects("*.base.*", "other") == kept
    assert not operations.backup_status(site.db).error


def test_the_status_has_an_error_until_the_base_is_replaced(site: Site) -> None:
    site.write("acme", "first")
    site.objects("*.base.*", "acme")[0].unlink()
    site.clock.move(days=1)
    for _ in range(2):
        site.restart_shipper()
        ship_without_bases(site)
        assert "acme" in operations.backup_status(site.db).error
    site.restart_shipper()
    site.shipper.ship()
    assert site.restored("acme") == ["first"]


# -- a set-back without a time


@pytest.mark.parametrize("obstacle", ["url", "failure"])
def test_a_set_back_to_the_latest_time_drops_no_unshipped_event(
    site: Site, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    site.write("acme", "first")
    site.write("acme", "second", ship=False)
    site.restart_shipper()
    monkeypatch.setattr(Shipper, "ship", fail)
    url = site.url if obstacle == "url" else None
    with pytest.raises(pyesdb.RequestError, match="--at") as caught:
        operations.restore_store(site.db, "acme", replace=True, url=url)
    assert texts_in(site.db.store("acme")) == ["first", "second"]
    last = datetime.fromisoformat(str(caught.value).rpartition(" ")[2])
    operations.restore_store(site.db, "acme", at=last, replace=True, url=url)
    assert texts_in(site.db.store("acme")) == ["first"]


@pytest.mark.parametrize("change", ["deletion", "set-back", "described set-back"])
def test_a_set_back_from_a_url_drops_no_unshipped_change(site: Site, change: str) -> None:
    if change == "deletion":
        site.write("acme", "first")
        site.clock.move(seconds=10)
        site.db.store("acme").delete_stream("first")
    else:
        set_back(site)
        site.write("acme", "later", ship=False)
    if change == "described set-back":
        ship_without_bases(site)
    before = texts_in(site.db.store("acme"))
    with pytest.raises(pyesdb.RequestError, match="--at"):
        operations.restore_store(site.db, "acme", replace=True, url=site.url)
    assert texts_in(site.db.store("acme")) == before
    site.restart_shipper()
    site.shipper.ship()
    operations.restore_store(site.db, "acme", replace=True, url=site.url)
    assert texts_in(site.db.store("acme")) == before


@pytest.mark.parametrize("state", ["shipped", "removed"])
def test_failed_shipping_refuses_no_set_back_that_loses_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    site.write("acme", "first")
    site.write("other", "first", ship=False)
    if state == "removed":
        site.db.remove_store("acme")
    monkeypatch.setattr(Shipper, "ship", fail)
    operations.restore_store(site.db, "acme", replace=True)
    assert texts_in(site.db.store("acme")) == ["first"]


def test_a_busy_store_is_set_back_to_the_latest_time(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_and_ship(shipper: Shipper) -> None:
        site.write("acme", "meanwhile", ship=False)
        ship(shipper)

    site.write("acme", "first")
    site.write("acme", "second", ship=False)
    ship = Shipper.ship
    monkeypatch.setattr(Shipper, "ship", write_and_ship)
    operations.restore_store(site.db, "acme", replace=True)
    assert texts_in(site.db.store("acme"))[:3] == ["first", "second", "meanwhile"]


# -- a disk that is lost just after a set-back


def set_back(site: Site, times: int = 1) -> None:
    site.db.create_store("acme", allow_redaction=True)
    site.write("acme", "name")
    site.db.backup_store("acme", file := site.data.with_name("acme.backup"))
    site.write("acme", "mistake")
    site.db.store("acme").redact(1, whole_data=b"***", reason="ticket 7", elsewhere_ok=True)
    site.shipper.ship()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bases, "write_base", fail)
        for _ in range(times):
            site.clock.move(seconds=10)
            site.db.restore_backup(file, replace=True)
    site.clock.move(seconds=10)


def recover(site: Site) -> tuple[list[str] | None, str]:
    """Return what a new database gets of the tenant, and the warnings."""
    with pyesdb.open(":memory:") as db:
        report = operations.restore_database(db, site.url)
        if "acme" not in db.list_stores():
            return None, ""
        assert not report.errors
        texts = texts_in(db.store("acme"))
        db.store("acme").append("s", pyesdb.NewEvent("E"))
    warnings = [text for store in report.stores for text in store.warnings]
    return texts, " ".join([*warnings, *report.catalog.warnings])


@pytest.mark.parametrize("times", [1, 2])
def test_the_replaced_store_is_restored_until_the_new_one_has_a_base(
    site: Site, times: int
) -> None:
    set_back(site, times)
    site.restart_shipper()
    ship_without_bases(site)
    texts, warnings = recover(site)
    assert texts == ["***", "mistake"]
    assert "from before the set-back" in warnings
    assert "left out" not in warnings
    site.shipper.ship()
    assert recover(site) == (["***"], "")


def test_a_disk_may_be_lost_before_the_new_store_is_ready(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_disk(step: str) -> None:
        if step == "noted StoreCreated":
            monkeypatch.setattr(reconcile, "hook", lambda _: None)  # the recovery has steps too
            site.shipper.ship()
            recovered.append(recover(site)[0])

    recovered: list[list[str] | None] = []
    site.write("acme", "first")
    site.db.backup_store("acme", file := site.data.with_name("acme.backup"))
    site.write("acme", "second")
    monkeypatch.setattr(reconcile, "hook", lose_disk)
    site.db.restore_backup(file, replace=True)
    assert recovered == [["first", "second"]]
    site.shipper.ship()
    assert recover(site) == (["first"], "")
    assert operations.backup_windows(site.url, "acme")[0].removed


@pytest.mark.parametrize("erasure", ["redaction", "tombstone", "person"])
@pytest.mark.parametrize("is_set_back_again", [False, True])
def test_the_replaced_store_brings_back_nothing_that_the_new_one_has_erased(
    site: Site, monkeypatch: pytest.MonkeyPatch, erasure: str, *, is_set_back_again: bool
) -> None:
    set_back(site)
    store = site.db.store("acme")
    if erasure == "redaction":
        store.redact(1, whole_data=b"gone", reason="ticket 8", elsewhere_ok=True)
    elif erasure == "tombstone":
        store.tombstone_stream("name")
    else:
        monkeypatch.setattr(journals, "WAIT_S", 0)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(bases, "write_base", fail)
            with pytest.raises(pyesdb.Unavailable, match="bucket does not have it"):
                store.erase_person("ada", streams=["name"], reason="ticket 8")
    if is_set_back_again:
        site.db.restore_backup(site.data.with_name("acme.backup"), replace=True)
    site.restart_shipper()
    ship_without_bases(site)
    with pyesdb.open(":memory:") as db:
        report = operations.restore_database(db, site.url)
        assert "Data was erased" in str(report.errors["acme"])
        operations.restore_store(db, "acme", url=site.url, undo_erasures=True)
    site.shipper.ship()
    assert "***" not in (recover(site)[0] or [])


@pytest.mark.parametrize("purge", [False, True])
def test_a_tenant_that_has_left_does_not_return(site: Site, *, purge: bool) -> None:
    set_back(site)
    ship_without_bases(site)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bases, "write_base", fail)
        site.db.remove_store("acme", purge=purge)
        site.shipper.ship()
    assert recover(site)[0] is None


def test_a_new_tenant_does_not_get_the_former_store_of_its_id(site: Site) -> None:
    site.write("acme", "former")
    site.db.remove_store("acme")
    site.db.create_store("acme")
    ship_without_bases(site)
    assert recover(site)[0] is None
