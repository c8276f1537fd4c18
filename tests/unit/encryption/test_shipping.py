"""Continuous backup of encrypted stores."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import encryption, operations
from tests.support.clock import Clock
from tests.support.encryption.fixtures import A, B
from tests.support.shipping import Site, bucket_content, journal_content

pytestmark = pytest.mark.encryption


def test_shipped_entries_are_encrypted_and_a_new_key_causes_a_new_base_backup(
    tmp_path: Path, clock: Clock, keys: dict[str, Any]
) -> None:
    config: Any = {"encryption": {"key": keys.get}}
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
