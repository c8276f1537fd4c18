"""Commands that undo or erase events say that read models keep the old rows."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.cli.fixtures import Shell


@pytest.fixture
def backup(shell: Shell, tmp_path: Path) -> str:
    with pyesdb.open(shell.data, durability="os") as db:
        db.create_store("acme", allow_redaction=True).append("s", NewEvent("E", {"name": "Ada"}))
        return db.backup_store("acme", tmp_path / "backup").path


@pytest.mark.usefixtures("backup")
def test_a_redaction_and_a_scavenge_name_the_rebuild(shell: Shell) -> None:
    rebuild = "--rebuild NAME --store acme`"
    redact = "redact", "1", "--store", "acme", "--set", "name=x", "--reason", "7"
    assert rebuild not in shell(*redact, "--dry-run").out
    assert rebuild in shell(*redact).out
    assert "--rebuild" not in shell("store", "scavenge", "acme").out  # it removes no event
    with pyesdb.open(shell.data, durability="os") as db:
        db.store("acme").delete_stream("s")
    # after a scavenge, a plain rebuild is refused
    assert "--rebuild NAME --store acme --accept-loss`" in shell("store", "scavenge", "acme").out
    assert len(shell("store", "scavenge", "acme", "--json").documents) == 1


def test_only_a_restore_under_a_used_id_names_the_rebuild(shell: Shell, backup: str) -> None:
    rebuild = "--rebuild NAME --outdated --store acme`"
    assert rebuild not in shell("store", "restore", backup, "--as", "new").out
    assert rebuild not in shell("store", "restore", backup, "--as", "default").out
    assert rebuild in shell("store", "restore", backup, "--replace").out
    shell("store", "remove", "acme")
    assert rebuild in shell("store", "restore", backup).out


@pytest.mark.usefixtures("backup")
def test_only_a_purge_names_the_command_that_deletes_the_rows(shell: Shell) -> None:
    forget = "--forget NAME --store acme`"
    assert forget not in shell("store", "remove", "acme").out
    assert forget not in shell("store", "erase", "acme", "--keep-backups").out
    shell("store", "create", "acme")
    assert forget in shell("store", "remove", "acme", "--purge").out
