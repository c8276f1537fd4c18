"""A token replaces only a store that it may manage, and only from a backup that it may restore."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.operations.bucket_restore import plan_store
from pyesdb.operations.directory_restore import plan_file
from tests.support.server.http import http_client
from tests.support.server.tools import serving
from tests.support.shipping import Site, site, texts_in

__all__ = ["site"]
pytestmark = pytest.mark.slow

CALLS: dict[str, Callable[[pyesdb.Database, Path], object]] = {
    "file": lambda db, file: db.restore_backup(file, replace=True),
    "file, planned": lambda db, file: plan_file(db, file, None, None, replace=True),
    "bucket": lambda db, _: operations.restore_store(db, "acme", replace=True),
    "bucket, planned": lambda db, _: plan_store(
        db, "acme", at=None, as_=None, url=None, database=None, replace=True
    ),
}


def test_only_a_manager_of_the_store_replaces_it(site: Site, tmp_path: Path) -> None:
    def add_token(name: str, store_id: str, *may: Any) -> str:
        return operations.add_token(site.db, name, stores=[store_id], may=may)

    site.write("acme", "first")
    site.db.backup_store("acme", file := tmp_path / "backup")
    site.write("acme", "second")
    refused = add_token("writer", "acme", "read", "write"), add_token("other", "globex", "manage")
    manager = add_token("manager", "acme", "manage")
    with serving(site.db) as server:
        for token in refused:
            with pyesdb.open(server.url(token)) as db:
                for call in CALLS.values():
                    with pytest.raises(pyesdb.AccessDenied):
                        call(db, file)
            with http_client(server.port, token) as client:
                response = client.put("/stores/acme/backup?replace=true", content=file.read_bytes())
                assert response.status_code == 403
        assert (texts_in(site.db.store("acme")), site.db.trash()) == (["first", "second"], [])
        with pyesdb.open(server.url(manager)) as db:
            for call in CALLS.values():
                call(db, file)
    assert (texts_in(site.db.store("acme")), len(site.db.trash())) == (["first"], 2)
