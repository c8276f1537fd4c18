"""A bucket that lacks changes says so, and a lasting fault does not fill it."""

from contextlib import closing
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.ciphers import aead

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases, packing
from pyesdb.engine.shipping.bucket import DirectoryBucket, open_bucket
from pyesdb.engine.shipping.local_stores import LocalStores
from pyesdb.engine.shipping.report import Report
from pyesdb.engine.shipping.rounds import Options, RoundRunner
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.store.writing import journal
from tests.support.clock import Clock
from tests.support.shipping import Site


def test_the_backup_of_a_store_that_was_erased_before_shipping_ends_with_a_gap(
    tmp_path: Path, clock: Clock
) -> None:
    with closing(Site(tmp_path, clock, config={"trash_keep": 0})) as site:
        shipped, unshipped = site.write("acme", "a"), site.write("acme", "b", ship=False)
        site.db.remove_store("acme")
        site.write("other", "x")
        assert not site.db.trash()
        assert site.restored("acme", shipped) == ["a"]
        with pytest.raises(pyesdb.RequestError):
            site.restored("acme", unshipped)


def test_a_store_that_was_removed_while_the_backup_was_off_ends_with_a_gap(site: Site) -> None:
    shipped = site.write("acme", "a")
    site.shipper.close()
    operations.stop_shipping(site.db)
    unshipped = site.write("acme", "b", ship=False)
    site.db.remove_store("acme")
    site.restart_shipper()
    site.write("other", "x")
    assert site.restored("acme", shipped) == ["a"]
    with pytest.raises(pyesdb.RequestError):
        site.restored("acme", unshipped)


def test_a_restore_warns_if_a_round_wrote_only_some_of_its_packs(site: Site) -> None:
    def create_once(bucket: DirectoryBucket, name: str, content: bytes) -> bool:
        patch.setattr(DirectoryBucket, "create", Mock(side_effect=pyesdb.Unavailable("Down.")))
        return create(bucket, name, content)

    ids, create = ("acme", "zeta"), DirectoryBucket.create
    for text in "ab":
        for store_id in ids:
            site.write(store_id, text, ship=text == "a")
    time = site.write("default", "x", ship=False)
    site.clock.move(minutes=30)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packing, "PACK_BYTES", 1)
        patch.setattr(DirectoryBucket, "create", create_once)
        with pytest.raises(pyesdb.Unavailable):
            site.shipper.ship()
    assert ["a"] in [site.restored(store_id, time) for store_id in ids]
    assert all(site.warnings(store_id, time) for store_id in ids)
    site.shipper.ship()
    site.shipper.fold()
    assert not any(site.warnings(store_id, time) for store_id in ids)


def test_a_store_has_a_gap_while_the_shipper_cannot_read_it(site: Site) -> None:
    site.write("acme", "a")
    unshipped = site.write("acme", "b", ship=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalStores, "read_state", Mock(side_effect=pyesdb.AccessDenied("No key.")))
        with pytest.raises(pyesdb.Unavailable):
            site.shipper.ship()
    with pytest.raises(pyesdb.RequestError):
        site.restored("acme", unshipped)
    site.shipper.ship()
    assert (site.restored("acme", unshipped), site.window("acme").gaps) == (["a", "b"], ())


def test_a_redaction_inside_a_gap_is_repeated(site: Site) -> None:
    store = site.db.create_store("acme", allow_redaction=True)
    store.append("ada", NewEvent("E", {"name": "Ada"}))
    before = site.write("acme", "a")
    site.shipper.close()
    site.clock.move(seconds=1)
    store.redact(pyesdb.select.stream("ada"), data={"name": None}, reason="test", elsewhere_ok=True)
    assert store.scavenge().erased
    site.restart_shipper()
    site.shipper.ship()
    assert not operations.restore_store(site.db, "acme", at=before, as_="before").warnings
    assert site.db.store("before").read("ada").first().json() == {"name": None}


def test_repeated_gaps_cause_base_backups_at_growing_intervals(site: Site) -> None:
    site.write("acme", "a")
    node = node_of(site.db)
    bucket, options = open_bucket(site.url, node.database), Options(10**7, "single", bool)
    orders: list[bases.BaseOrder] = []
    rounds = RoundRunner(node, BucketView(bucket), options, Report(0), orders.append)
    with closing(rounds.stores):
        for _ in range(20):
            site.write("acme", "b", ship=False)
            journal.clear(site.data / "stores/acme")
            rounds.run(0)
            while orders:
                order = orders.pop()
                rounds.finish_order(order, bases.write_base(node, bucket, order, "0", node.check))
        assert any(store.error for store in rounds.stores.active)
    assert 4 <= len(site.objects("*.base.*", "acme")) <= 8
    site.restart_shipper()
    site.shipper.ship()
    assert len(site.restored("acme")) == 21


def test_a_journal_is_searched_for_missing_entries_only_once(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write("acme", "a")
    site.write("acme", "b", ship=False)
    journal.clear(site.data / "stores/acme")
    monkeypatch.setattr(bases, "write_base", Mock(side_effect=pyesdb.DiskFull("No room.")))
    for is_first in (True, False):
        monkeypatch.setattr(journal, "parse_records", reads := Mock(wraps=journal.parse_records))
        with pytest.raises(pyesdb.Unavailable):
            site.write("acme", "c")
        assert reads.called == is_first


def test_an_openssl_without_the_cipher_fails_no_append(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    unsupported = Mock(side_effect=UnsupportedAlgorithm("Needs OpenSSL 3.2."))
    monkeypatch.setattr(aead, "AESGCMSIV", unsupported)
    monkeypatch.setattr(journal, "cipher", Mock(key_for=Mock(return_value=Mock(material=b"key"))))
    site.write("acme", "a")
    site.write("acme", "b")
    assert (site.restored("acme"), len(site.window("acme").gaps)) == (["a", "b"], 1)


def test_a_clock_that_was_ahead_gets_a_warning_and_stops_no_fold(site: Site) -> None:
    site.write("acme", "a")
    site.clock.move(days=3)
    for text in "bc":
        site.write("acme", text)
    site.clock.move(days=-3)
    time = site.write("acme", "d")
    assert not site.objects("pack.*")
    (warning,) = site.warnings("acme", time - timedelta(seconds=1))
    assert "clock" in warning
    assert (site.restored("acme", time), site.warnings("acme", time)) == (list("abcd"), ())
    assert site.restored("acme") == list("abcd")
