"""`rclone serve s3` ignores conditional writes, and answers a range with the status 200."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.shipping.bucket import open_bucket
from tests.support.s3 import S3, rclone, use_dummy_keys


@pytest.mark.long
def test_an_rclone_server_is_refused_for_backups_but_works_for_restores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_dummy_keys(monkeypatch)
    with rclone(tmp_path) as port, pyesdb.open(tmp_path / "shop") as db:
        s3 = S3(port, "shop")
        with pytest.raises(pyesdb.InvalidConfig, match="ignores conditional writes"):
            operations.ship(db, s3.url())
        assert not open_bucket(s3.url()).names("")
        operations.ship(db, (tmp_path / "data/backups/copied").as_uri())
    with rclone(tmp_path) as port:  # it caches its listings
        url = S3(port, "copied").url()
        assert operations.backup_windows(url)
        assert not operations.verify_restore(url).errors
