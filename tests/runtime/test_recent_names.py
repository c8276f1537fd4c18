"""The record of names never lets a follower skip, or sleep through, a matching event."""

from itertools import product
from random import Random

import pytest

from pyesdb import select
from pyesdb.model.commands import StreamAppend
from pyesdb.model.name_hashes import NewNames, hash_appends, hash_selector
from pyesdb.runtime.concurrency import recent_names
from pyesdb.runtime.concurrency.changes import StoreSignals
from pyesdb.runtime.concurrency.signals import SyncWaiter


def test_a_matching_pattern_shares_a_hash_with_the_event() -> None:
    for letters, length in product(product("ä-.", repeat=5), range(1, 6)):
        name = "".join(letters)
        event = name[::-1], b"", None, None, b"", b"", ()
        hashes = hash_appends([StreamAppend(name, 0, [event], b"", 0)])
        assert hashes & (hash_selector(select.pattern(stream=name[:length] + "*")) or set())
        assert hashes & (hash_selector(select.pattern(type=name[::-1][:length] + "*")) or set())


@pytest.mark.parametrize("seed_number", range(3))
def test_gaps_and_trims_hide_no_event(seed_number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_names, "NAMES_MAX", 4)
    random, waiter, wanted = Random(seed_number), SyncWaiter(), frozenset([0])
    server, client = StoreSignals().names, StoreSignals(is_remote=True).names
    server.add(waiter, wanted)
    events: list[int] = []
    skips = checked = 0
    for position in range(1, 600):
        events.append(random.randrange(15))
        if random.random() < 0.15:
            continue  # another process has committed the event
        server.record(NewNames(position - 1, position, (events[-1],), b""))
        assert waiter.wait(0) or 0 not in events[checked:]
        checked = position
        if random.random() < 0.3 and (names := server.list_after(client.position)):
            client.record(names)
        for record, after in product((server, client), range(max(0, position - 30), position)):
            end = record.skip(after, wanted)
            assert 0 not in events[after:end]
            skips += end > after
        assert len(server._newer) + len(server._older) <= 10
    assert skips > 1000


def test_events_without_names_wake_a_waiter_and_other_names_do_not() -> None:
    changes, waiter = StoreSignals(), SyncWaiter()
    changes.names.add(waiter, frozenset([0]))
    changes.names.record(NewNames(0, 1, (5,), b""))
    changes.head.on_commit(1)
    assert not waiter.wait(0)
    changes.head.on_read(2)
    assert waiter.wait(0)
