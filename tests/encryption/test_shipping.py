"""Continuous backup of encrypted stores."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import encryption, operations
from pyesdb.operations.bucket_restore import plan_store
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock
from tests.support.encryption.fixtures import A, B
from tests.support.server.tools import serving
from tests.support.shipping import Site, bucket_content, journal_content, texts_in

pytestmark = pytest.mark.encryption


def test_shipped_entries_are_encrypted_and_a_new_key_causes_a_new_base_backup(
    tmp_path: Path, clock: Clock, keys: dict[str, Any]
) -> None:
    config: Any = {"encryption": {"key": keys.get, "required": False}}
    with closing(Site(tmp_path, clock, config=config)) as site:
        site.write("x", "needle-1")
        before = site.write("x", "needle-2")
        assert journal_content(site.data)
        assert b"needle" not in journal_content(site.data)
        keys["x"] = [B, A]
        encryption.rekey_store(site.db, "x")
        site.write("x", "needle-3")
        site.write("x", "needle-4")
        assert b"needle" not in bucket_content(site.bucket)
        assert site.restored("x", before) == ["needle-1", "needle-2"]
        keys["x"] = B
        assert len(site.restored("x")) == 4
        with pytest.raises(pyesdb.AccessDenied):
            site.restored("x", before)
        assert not operations.verify_restore(site.url, config=config).errors
        assert isinstance(operations.verify_restore(site.url).errors["x"], pyesdb.AccessDenied)


@pytest.mark.slow
def test_a_restore_into_a_server_takes_its_keys_from_config(tmp_path: Path, clock: Clock) -> None:
    (tmp_path / "keys").mkdir(mode=0o700)
    (key := tmp_path / "keys" / "x.key").touch(mode=0o600)
    key.write_text(encryption.new_key())
    (config := tmp_path / "pyesdb.toml").write_text(
        f"[encryption]\nkey_file = '{tmp_path}/keys/{{store}}.key'\nrequired = false\n"
    )
    with closing(Site(tmp_path, clock, config=config)) as site:
        site.write("x", "a")
        site.db.backup_store("x", backup := tmp_path / "x.backup")
        with pytest.raises(pyesdb.AccessDenied, match="'y'"):
            plan_store(site.db, "x", at=None, as_="y", url=None, database=None)
    words = "store", "restore", str(backup), "--as", "y", "--dry-run", "--config", str(config)
    assert "'y'" in run_here(*words, "--data", str(tmp_path / "new")).err
    with (
        pyesdb.open(tmp_path / "new", config=config) as new,
        serving(new, open_to_all=True) as server,
    ):
        with pytest.raises(pyesdb.RequestError, match="config"):
            operations.restore_database(new, site.url, config=config)
        restore = (
            "store",
            "restore",
            "--from",
            site.url,
            "--url",
            f"pyesdb://127.0.0.1:{server.port}",
        )
        assert "--config" in run_here(*restore, "--store", "x").err
        restore = *restore, "--config", str(config)
        for options in (), ("--dry-run",):
            assert "'y'" in run_here(*restore, "--store", "x", "--as", "y", *options).err
        assert run_here(*restore, "--store", "x").code == 0
        new.remove_store("x")
        assert run_here(*restore).code == 0
        assert texts_in(new.store("x")) == ["a"]
