"""The audit log survives a lost disk, and takes nothing into the bucket that can be erased."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.api.sync.database import backend_of
from pyesdb.engine.shipping import audit, view
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.objects import Index
from pyesdb.model.calls.administration import RestoreAudit
from pyesdb.operations.backup_catalog import identity_of
from tests.support.cli.fixtures import run_here
from tests.support.server.tools import serving
from tests.support.shipping import Site, bucket_content

pytestmark = pytest.mark.slow


@pytest.fixture
def new(tmp_path: Path) -> Iterator[Any]:
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        yield db


def list_entries(db: pyesdb.Database, prefix: str = "") -> list[tuple[object, ...]]:
    """The facts of the entries whose type has a prefix."""
    return [
        (event.id, event.time, event.type.removeprefix("Earlier"), event.metadata["actor"])
        for event in db.audit()
        if event.type.startswith(prefix)
    ]


def read_index(site: Site) -> Index:
    return view.BucketView(open_bucket(site.url, identity_of(site.db))).refresh().index


def test_the_audit_survives_folds_a_repeated_restore_and_a_second_disaster(
    site: Site, new: Any, tmp_path: Path
) -> None:
    site.write("acme", "a")
    site.shipper.fold()
    site.db.update_store("acme", allow_redaction=True)
    site.shipper.ship()
    site.db.store("acme").append("b", NewEvent("E", {"name": "Ada"}))
    site.db.store("acme").redact(select.stream("b"), data={"name": ""}, reason="a ticket")
    site.shipper.ship()
    original = list_entries(site.db)
    site.clock.move(seconds=10)
    for _ in range(2):
        operations.restore_database(new, site.url)
        assert list_entries(new, "Earlier") == original
    operations.ship(new, site.url)
    with pyesdb.open(tmp_path / "third", durability="os") as third:
        operations.restore_if_empty(third, site.url)
        assert list_entries(third, "Earlier") == list_entries(new)
        events = {event.type: event for event in third.audit(store_id="acme")}
    assert events["EarlierStoreUpdated"].json()["settings"] == {"allow_redaction": True}
    assert events["EarlierRedactionFinished"].json()["events"] == 1
    lines = run_here("audit", "--data", str(tmp_path / "third"), "--store", "acme").lines
    assert any("EarlierStoreUpdated" in line and " acme " in line for line in lines)


def test_the_bucket_gets_no_text_and_no_id_of_a_purged_store(site: Site, new: Any) -> None:
    site.write("acme", "a")
    site.db.create_store("needle-shop", description="needle inc.", tags=["needle"])
    site.db.update_store("needle-shop", description="needle ltd.", allow_redaction=True)
    site.db.store("needle-shop").append("s", NewEvent("E", {"name": "Ada"}))
    site.db.store("needle-shop").redact(
        select.stream("s"), data={"name": ""}, reason="needle has asked"
    )
    operations.add_token(site.db, "shop", stores=["needle-shop"], may=["read"])
    operations.remove_token(site.db, "shop")
    site.db.copy_store("needle-shop", "needle-copy")
    site.shipper.ship()
    site.db.remove_store("needle-copy", purge=True)
    site.db.remove_store("needle-shop", purge=True)
    site.shipper.ship()
    assert b"needle" not in bucket_content(site.bucket)
    operations.restore_if_empty(new, site.url)
    erasures = [event for event in new.audit() if event.type == "EarlierStoreErased"]
    # the third store was purged in the site's past
    assert [event.tags[0].partition("-")[0] for event in erasures] == ["$incarnation"] * 3


def test_a_server_restores_the_audit_and_shows_it_only_to_administrators(
    site: Site, new: Any
) -> None:
    for number in range(40):  # more than one request
        site.db.save_template("plan", max_events=number + 1)
    site.write("acme", "a")
    admin = operations.add_token(new, "root", stores=["*"], may=["admin"])
    tenant = operations.add_token(new, "acme", stores=["acme"], may=["manage", "read"])
    with serving(new) as server:
        with pyesdb.open(server.url(admin)) as db:
            assert not operations.restore_database(db, site.url).errors
            assert list_entries(db, "Earlier") == list_entries(site.db)
            entry = next(audit.iter_named_entries(read_index(site)))
            with pytest.raises(pyesdb.RequestError, match="invalid"):
                backend_of(db).administer(RestoreAudit((replace(entry, data=b"[]"),)))
        with pyesdb.open(server.url(tenant)) as db:
            assert list_entries(db, "Earlier") == []
            with pytest.raises(pyesdb.AccessDenied):
                backend_of(db).administer(RestoreAudit((entry,)))


def test_the_entries_of_a_lost_pack_are_shipped_again(site: Site) -> None:
    site.write("acme", "a")
    site.db.freeze_store("acme")
    site.shipper.ship()
    lost = site.objects("pack.*")[-1]
    site.db.thaw_store("acme")
    site.shipper.ship()
    lost.unlink()
    site.restart_shipper()
    site.shipper.ship()
    assert [entry.id for entry in read_index(site).audit] == [e.id for e in site.db.audit()]


def test_the_bucket_keeps_the_newest_entries(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in audit, view:
        monkeypatch.setattr(module, "AUDIT_MAX", 3)
    for store_id in "acme", "globex":
        site.write(store_id, "a")
    assert [entry.id for entry in read_index(site).audit] == [e.id for e in site.db.audit()][-3:]
