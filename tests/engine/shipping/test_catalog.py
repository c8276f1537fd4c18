"""How the bucket follows the catalog: changed ids, a rebuild, and many tokens."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.shipping import packing
from tests.support.shipping import Site, bucket_content


def test_a_former_store_id_cannot_restore_events_written_after_the_rename(site: Site) -> None:
    """Rights belong to ids, so a token for the former id must not read them."""
    before = site.write("acme", "a")
    site.clock.move(seconds=1)
    site.db.remove_store("acme")
    site.db.recover_store("acme", as_="other")
    after = site.write("other", "b")
    for time in (None, after):
        with pytest.raises(pyesdb.StoreNotFound):
            site.restored("acme", time)
    assert not operations.backup_windows(site.db, "acme")
    assert site.restored("acme", before) == site.restored("other", before) == ["a"]


@pytest.mark.parametrize("is_reused", [False, True])
def test_backups_of_a_store_that_a_rebuilt_catalog_lacks_can_be_erased(
    site: Site, tmp_path: Path, is_reused: bool
) -> None:
    site.write("other", "a")
    site.write("acme", "needle")
    site.close()
    for store_id in ("$system", "acme"):
        shutil.rmtree(site.data / "stores" / store_id)
    operations.rebuild_catalog(site.data)
    with closing(Site(tmp_path, site.clock)) as rebuilt:
        rebuilt.write("acme" if is_reused else "other", "b")
        assert b"needle" in bucket_content(site.bucket)
        assert operations.erase_backups(rebuilt.db, "acme")
        assert b"needle" not in bucket_content(site.bucket)


def test_a_large_token_list_is_not_repeated_in_every_pack(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packing, "REPEATED_TOKENS_MAX", 0)
    site.shipper.ship()
    earlier = len(site.objects("pack.*"))
    operations.add_token(site.db, "needle", stores=["acme"], may=["read"])
    for text in "abc":
        site.write("acme", text)
    assert bucket_content(site.bucket).count(b"needle") == 2  # in one list, and in the audit
    site.objects("pack.*")[earlier].unlink()
    site.write("acme", "d")
    site.write("acme", "e")
    with pyesdb.open(":memory:") as target:
        operations.restore_database(target, site.url)
        assert [token.name for token in operations.tokens(target)] == ["needle"]
