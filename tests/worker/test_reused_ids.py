"""A new tenant never inherits the rows that users have attached to a purged tenant's rows."""

import pytest

from pyesdb.projections import RebuildRefused
from tests.support.worker.harness import Harness
from tests.support.worker.tenants import execute, join, list_customers, new_worker, work


def start_with_a_note(rig: Harness) -> None:
    join(rig, "t-a", "ada")
    work(new_worker(rig))
    execute(rig, "CREATE TABLE notes (shop, name, FOREIGN KEY (shop, name) REFERENCES customers)")
    execute(rig, "INSERT INTO notes VALUES ('t-a', 'ada')")


def test_a_rebuild_is_refused_while_the_purged_tenant_has_notes(local: Harness) -> None:
    start_with_a_note(local)
    local.db.remove_store("t-a", purge=True)
    join(local, "t-a", "ada", "bob")
    with pytest.raises(RebuildRefused, match="Delete those rows first"):
        new_worker(local).rebuild("customers", outdated=True)
    execute(local, "DELETE FROM notes")
    new_worker(local).rebuild("customers", outdated=True)
    assert list_customers(local, "t-a") == ["ada", "bob"]


def test_a_restored_tenant_keeps_its_notes(local: Harness) -> None:
    start_with_a_note(local)
    local.db.backup_store("t-a", backup := local.folder / "backup")
    local.db.remove_store("t-a", purge=True)
    local.db.restore_backup(backup)
    new_worker(local).rebuild("customers")
    assert execute(local, "SELECT * FROM notes") == [("t-a", "ada")]
