"""A selector's state has all its events that were not deleted, or the call raises."""

from pathlib import Path
from typing import Any

import pytest

from pyesdb import Decider, IncompleteState, Selector, Store, select
from tests.support.contract.tools import new_events, one
from tests.support.purging import erase_person

COUNTER = Decider(initial=int, evolve=lambda count, _: count + 1)
WINDOW = Decider(initial=int, evolve=lambda count, _: count + 1, complete=False)
VOUCHER = select.tags("voucher:7")


def redeem(_: int = 0) -> Any:
    return one("Redeemed", tags=["voucher:7", "shop:1"])


def remove(store: Any, stream: str = "s") -> None:
    store.truncate_stream(stream, before_version=store.version(stream) + 1)
    assert store.scavenge().events


def is_refused(store: Any, selector: Selector, **options: Any) -> bool:
    try:
        store.state(COUNTER, selector, **options)
    except IncompleteState:
        return True
    return False


@pytest.mark.parametrize("cause", ["max_age", "max_count", "truncation"])
def test_a_scavenge_of_selected_events_is_refused_until_the_decider_opts_out(
    clock: Any, own_store: Any, cause: str
) -> None:
    own_store.append("s", redeem())
    clock.move(days=2)
    own_store.append("s", one("Viewed"))
    if cause == "truncation":
        own_store.truncate_stream("s", before_version=1)
    else:
        own_store.set_stream_metadata("s", **{cause: 86_400 if cause == "max_age" else 1})
    assert own_store.state(COUNTER, VOUCHER).state == 1
    assert own_store.scavenge().events == 1

    with pytest.raises(IncompleteState, match=r"from before that scavenge\. See \S+$") as caught:
        own_store.handle(COUNTER, VOUCHER, redeem)

    assert (caught.value.stream, caught.value.first_version) == ("", 0)
    assert own_store.handle(WINDOW, VOUCHER, redeem).state == 1
    assert is_refused(own_store, VOUCHER)
    assert own_store.verify().ok


def test_only_a_selector_that_may_match_a_removed_event_is_refused(own_store: Any) -> None:
    own_store.append("s", [redeem(), one("Issued", tags=["voucher:8"])])
    own_store.append("other", redeem())
    remove(own_store)
    redeemed = select.event_type("Redeemed")
    refused = [
        select.everything,
        redeemed,
        redeemed & VOUCHER,
        select.event_type("Viewed", "Issued") & select.tags("voucher:8"),
        select.tags("voucher:7", "shop:1"),
        select.tags("voucher:9") | VOUCHER,
        select.stream("s"),
        select.stream("s") & VOUCHER,
    ]
    accepted = [
        select.tags("voucher:9"),
        select.event_type("Viewed"),
        redeemed & select.tags("voucher:8"),
        select.tags("voucher:8", "shop:1"),
        select.stream("other") & VOUCHER,
        select.stream("missing"),
        select.stream("s") & select.event_type("Viewed"),
    ]
    assert [each for each in refused + accepted if is_refused(own_store, each)] == refused


@pytest.mark.parametrize("way", ["deletion", "revival", "tombstone", "person"])
def test_deleted_and_erased_events_are_no_loss(own_store: Any, way: str) -> None:
    own_store.append("s", redeem())
    own_store.truncate_stream("s", before_version=1)
    if way == "person":
        erase_person(own_store, "7", streams=["s"])
    elif way == "tombstone":
        own_store.tombstone_stream("s")
    else:
        own_store.delete_stream("s")
    if way == "revival":
        own_store.append("s", one("Viewed"))
        own_store.truncate_stream("s", before_version=2)
    own_store.scavenge()
    assert own_store.state(COUNTER, VOUCHER).state == 0
    assert is_refused(own_store, select.stream("s")) is (way == "revival")


def test_an_earlier_state_needs_only_the_events_up_to_its_position(own_store: Any) -> None:
    for stream in "kept", "other", "s", "other":  # the scavenge visits "other" before "s"
        own_store.append(stream, redeem())
    own_store.truncate_stream("other", before_version=2)
    remove(own_store)
    assert own_store.state(COUNTER, VOUCHER, as_of=1).state == 1
    assert is_refused(own_store, VOUCHER, as_of=2)


def test_a_scavenge_during_the_load_is_noticed(own_store: Any) -> None:
    if not isinstance(own_store, Store):
        pytest.skip("A plain `evolve` cannot call an AsyncStore.")
    own_store.append("kept", new_events(70, tags=["voucher:7"]))
    own_store.append("s", redeem())

    def evolve(count: int, _: object) -> int:
        if not count:
            remove(own_store)
        return count + 1

    with pytest.raises(IncompleteState):
        own_store.state(Decider(initial=int, evolve=evolve), VOUCHER)


@pytest.mark.restarted
def test_copies_and_backups_know_the_removed_events(db: Any, tmp_path: Path) -> None:
    shop = db.create_store("shop")
    shop.append("kept", redeem())
    shop.append("s", redeem())
    db.backup_store("shop", tmp_path / "before")
    remove(shop)
    db.backup_store("shop", tmp_path / "after")
    db.copy_store("shop", "copy")
    db.copy_store("shop", "earlier", as_of=1)
    db.store("earlier").append("s", redeem())
    for name in "before", "after":
        db.restore_backup(tmp_path / name, as_=name)
    refused = [
        id_ for id_ in ("copy", "earlier", "before", "after") if is_refused(db.store(id_), VOUCHER)
    ]
    assert refused == ["copy", "after"]
