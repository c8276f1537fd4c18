"""A restore of everything shows all stores at one moment."""

from contextlib import closing
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases, packing
from pyesdb.engine.shipping.bucket import DirectoryBucket, open_bucket
from pyesdb.engine.shipping.local_stores import LocalStores
from pyesdb.engine.shipping.report import Report
from pyesdb.engine.shipping.rounds import Options, RoundRunner
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.shipping.windows import FOREVER_US
from pyesdb.engine.store.writing import journal
from tests.support.cli.fixtures import run_here
from tests.support.shipping import Site, after_each_call, texts_in

IDS = "billing", "shop"


def restore(site: Site, at: datetime | None = None, *, each_latest: bool = False) -> list[str]:
    """The texts of both stores, and then their warnings."""
    with pyesdb.open(":memory:") as db:
        report = operations.restore_database(db, site.url, at=at, each_latest=each_latest)
        assert not report.errors
        texts = ["".join(texts_in(db.store(store_id))) for store_id in IDS]
    return texts + [text for store in report.stores for text in store.warnings]


def write_both(site: Site, text: str) -> None:
    for store_id in IDS:
        site.write(store_id, text, ship=False)


def ship_beside_a_write(site: Site) -> None:
    """Ship "b", and "c" of `billing`, which is written after the round has begun."""
    write_both(site, "b")
    with pytest.MonkeyPatch.context() as patch:
        after_each_call(patch, LocalStores, "scan", lambda: site.write("billing", "c", ship=False))
        site.shipper.ship()


def ship_one_pack(site: Site) -> None:
    """Run a round that ends after its first pack."""
    down = Mock(side_effect=pyesdb.Unavailable("Down."))
    with pytest.MonkeyPatch.context() as patch, pytest.raises(pyesdb.Unavailable):  # noqa: PT012
        patch.setattr(packing, "PACK_BYTES", 1)
        after_each_call(
            patch, DirectoryBucket, "create", lambda: patch.setattr(DirectoryBucket, "create", down)
        )
        site.shipper.ship()


@pytest.fixture
def shop(site: Site) -> Site:
    write_both(site, "a")
    site.shipper.ship()
    return site


@pytest.mark.slow
@pytest.mark.parametrize("is_folded", [False, True])
def test_a_write_during_the_last_round_is_left_out_and_named(shop: Site, is_folded: bool) -> None:
    ship_beside_a_write(shop)
    if is_folded:
        shop.shipper.fold()
    *texts, warning = restore(shop)
    assert texts == restore(shop, shop.clock.now)[:2] == ["ab", "ab"]
    assert "leaves out the changes of store billing" in warning
    assert restore(shop, each_latest=True) == ["abc", "ab"]
    assert shop.restored("billing") == list("abc")


def test_an_idle_round_advances_the_moment_once(shop: Site) -> None:
    ship_beside_a_write(shop)
    shop.shipper.ship()
    assert restore(shop) == ["abc", "ab"]
    packs = shop.objects("pack.*")
    shop.clock.move(seconds=10)
    shop.shipper.ship()
    assert shop.objects("pack.*") == packs


def test_an_unfinished_round_is_left_out(shop: Site) -> None:
    write_both(shop, "b")
    ship_one_pack(shop)
    assert restore(shop)[:2] == ["a", "a"]
    assert sorted(restore(shop, each_latest=True)) == ["a", "ab"]


def test_a_removal_after_the_moment_is_named(shop: Site) -> None:
    shop.write("moved", "m")
    write_both(shop, "b")
    shop.db.remove_store("moved")
    ship_one_pack(shop)
    with pyesdb.open(":memory:") as db:
        warnings = operations.restore_database(db, shop.url).catalog.warnings
    assert ["Store moved is left out" in text for text in warnings] == [True]
    shop.shipper.ship()
    with pyesdb.open(":memory:") as db:
        assert not operations.restore_database(db, shop.url).catalog.warnings


@pytest.mark.parametrize("seconds", [40, 4000])
def test_an_entry_with_a_future_time_is_not_left_out(shop: Site, seconds: int) -> None:
    shop.clock.move(seconds=seconds)
    write_both(shop, "b")
    shop.clock.move(seconds=-seconds)
    shop.shipper.ship()
    assert restore(shop) == ["ab", "ab"]
    write_both(shop, "c")
    ship_one_pack(shop)
    assert restore(shop)[:2] == ["ab", "ab"]


def test_a_gap_sets_no_other_store_back(shop: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    write_both(shop, "b")
    journal.clear(shop.data / "stores/shop")
    monkeypatch.setattr(bases, "write_base", Mock(side_effect=pyesdb.DiskFull("No room.")))
    with pytest.raises(pyesdb.Unavailable):
        shop.shipper.ship()
    *texts, warning = restore(shop)
    assert (texts, "lacks changes of shop" in warning) == (["ab", "a"], True)


def test_a_base_without_its_later_entries_is_reported(
    shop: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_and_fail() -> None:
        write_both(shop, "c")
        after_each_call(monkeypatch, DirectoryBucket, "create", fail)

    def fail() -> None:
        raise pyesdb.Unavailable("The answer is lost.")

    write_both(shop, "b")
    journal.clear(shop.data / "stores/billing")
    after_each_call(monkeypatch, bases, "write_base", write_and_fail)
    with pytest.raises(pyesdb.Unavailable):
        shop.shipper.ship()
    *texts, warning = restore(shop)
    assert (texts, "lacks changes of billing" in warning) == (["ab", "abc"], True)


def test_a_base_that_arrives_during_a_round_waits_for_the_next(shop: Site) -> None:
    def write_and_finish_base() -> None:
        for store_id in reversed(IDS):
            shop.write(store_id, "c", ship=False)
        order = orders.pop()
        rounds.finish_order(order, bases.write_base(node, bucket, order, "0", node.check))

    node, orders = node_of(shop.db), list[bases.BaseOrder]()
    bucket, options = open_bucket(shop.url, node.database), Options(10**7, "single", lambda _: True)
    rounds = RoundRunner(node, BucketView(bucket), options, Report(0), orders.append)
    write_both(shop, "b")
    journal.clear(shop.data / "stores/billing")
    with closing(rounds.stores):
        rounds.run(FOREVER_US)
        with pytest.MonkeyPatch.context() as patch:
            after_each_call(patch, rounds.packer, "check_only_shipper", write_and_finish_base)
            rounds.request_refresh()
            rounds.run(FOREVER_US)
        assert restore(shop)[:2] == ["a", "ab"]
        rounds.run(FOREVER_US)
    assert restore(shop) == ["abc", "abc"]


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_the_command_says_what_it_leaves_out(
    shop: Site, tmp_path: Path, options: tuple[str, ...]
) -> None:
    ship_beside_a_write(shop)
    command = "store", "restore", "--from", shop.url, *options, "--data"
    answer = run_here(*command, str(tmp_path / "one"))
    assert (answer.code, "--store billing --as NEW" in answer.err) == (0, True)
    answer = run_here(*command, str(tmp_path / "latest"), "--each-latest")
    assert (answer.code, answer.err) == (0, "")
    assert run_here(*command, str(tmp_path), "--each-latest", "--store", "shop").code == 2
