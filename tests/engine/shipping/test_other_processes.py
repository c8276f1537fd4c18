"""The shipper follows an id that another process gives to a new store."""

from pathlib import Path

import pytest

from tests.support.cli.fixtures import run_there
from tests.support.shipping import Site

pytestmark = pytest.mark.slow


def test_a_store_is_shipped_after_another_process_has_set_it_back(
    site: Site, tmp_path: Path
) -> None:
    site.write("acme", "first")
    site.db.backup_store("acme", tmp_path / "acme.backup")
    site.write("acme", "mistake")
    restore = "store", "restore", str(tmp_path / "acme.backup"), "--replace"
    answer = run_there(*restore, "--data", str(site.data))
    assert answer.code == 0, answer
    site.shipper.ship()
    assert site.restored("acme") == ["first"]
