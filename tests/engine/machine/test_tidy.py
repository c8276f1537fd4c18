"""Large work is done in small entries, and everything is right in the meantime."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.machine import tidy
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import commands as c
from pyesdb.model.formats.encoding import payload_key
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event, value
from tests.support.scale.tools import node_of
from tests.support.waiting import equals, until

MANY = 3000


def numbered(first: int, count: int) -> list[Any]:
    return [event(data=b'{"a":%d,"b":"x"}' % (n % 7)) for n in range(first, first + count)]


def left(lab: Lab) -> list[str]:
    return [key for key in lab.meta() if key.startswith("tidy ")]


def finish(lab: Lab) -> int:
    """Send `Tidy` until nothing is left; returns how many."""
    count = 0
    while left(lab):
        value(lab.do(c.Tidy))
        count += 1
        assert count < 1000
    return count


def payloads(lab: Lab) -> list[tuple[Any, ...]]:
    return lab.rows("SELECT path, value, position FROM event_payload ORDER BY 1, 3")


def expected(lab: Lab, *paths: str) -> list[tuple[Any, ...]]:
    """What the index must have, from the events."""
    rows = lab.rows("SELECT position, data ->> 'a', data ->> 'b' FROM event ORDER BY 1")
    of = {"a": 1, "b": 2}
    return [(path, payload_key(row[of[path]]), row[0]) for path in sorted(paths) for row in rows]


def test_an_index_of_many_events_is_built_in_steps(lab: Lab) -> None:
    lab.append("s", numbered(0, MANY))
    lab.configure(indexed_payload=["a"])
    assert 0 < len(payloads(lab)) <= tidy.STEP
    assert tidy.indexed_paths(lab.meta()) == ()
    lab.append("s", numbered(0, 10))  # indexed at once
    assert finish(lab) >= MANY // tidy.STEP
    assert tidy.indexed_paths(lab.meta()) == ("a",)
    assert payloads(lab) == expected(lab, "a")
    lab.configure()
    assert payloads(lab)
    assert finish(lab) >= 2
    assert payloads(lab) == []


def test_a_scavenge_removes_rows_from_an_index_that_is_being_dropped(lab: Lab) -> None:
    lab.append("s", numbered(0, MANY))
    lab.configure(indexed_payload=["a"])
    finish(lab)
    lab.configure()
    there = {row[2] for row in payloads(lab)}
    lab.do(c.TruncateStream, "s", MANY)
    assert value(lab.do(c.Scavenge, 0, MANY))[0] == MANY
    assert there
    assert payloads(lab) == []


def test_a_small_index_is_built_at_once(lab: Lab) -> None:
    lab.append("s", numbered(0, 100))
    lab.configure(indexed_payload=["a", "b"])
    assert not left(lab)
    assert payloads(lab) == expected(lab, "a", "b")


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_the_index_stays_correct_while_settings_and_events_change(lab: Lab, seed: int) -> None:
    random = Random(seed)
    paths: list[str] = []
    lab.append("s", numbered(0, 2000))
    for number in range(40):
        match random.randrange(6):
            case 0 | 1:
                paths = random.sample(["a", "b"], random.randrange(3))
                lab.configure(indexed_payload=paths)
            case 2:
                lab.append("s", numbered(number, random.randrange(1, 400)))
            case 3:
                lab.do(c.TruncateStream, "s", random.randrange(2000))
                lab.do(c.Scavenge, 0, random.randrange(1, 500))
            case 4:
                lab.reopen()
            case _:
                lab.do(c.Tidy)
        there = {row[0] for row in lab.rows("SELECT position FROM event")}
        assert {row[2] for row in payloads(lab)} <= there  # nothing of what was scavenged
        complete = set(tidy.indexed_paths(lab.meta()))
        found = [row for row in payloads(lab) if row[0] in complete]
        assert found == expected(lab, *complete)
    finish(lab)
    assert payloads(lab) == expected(lab, *paths)
    lab.close()
    assert verify_file(lab.path).problems == ()


@pytest.fixture
def owing(lab: Lab) -> Lab:
    """A subscription with many deliveries: one parked event holds back the others of its stream."""
    for number in range(6):
        lab.append(f"s{number % 2}", numbered(0, 500))
    value(lab.do(c.SaveSubscription, "sub", (), 0, {"max_retries": 0, "window": 10_000}))
    for first in range(1, MANY, 1000):
        place = first - 1, first + 999, tuple(range(first, first + 1000))
        value(lab.do(c.Claim, 1, 0, b"c" * 16, *place, 1000))
    nacks = (c.Nack(1, "park", "broken", 0), c.Nack(501, "park", "broken", 0))
    value(lab.do(c.Settle, 1, 0, b"c" * 16, (), nacks))
    return lab


def states(lab: Lab) -> dict[int, int]:
    return dict(lab.rows("SELECT state, count(*) FROM delivery GROUP BY 1"))


def claim(lab: Lab, epoch: int, cursor: int, *positions: int) -> list[Any]:
    place = cursor, max(positions, default=cursor), positions, 10
    return value(lab.do(c.Claim, 1, epoch, b"d" * 16, *place))


def test_a_reset_removes_many_deliveries_in_steps(owing: Lab) -> None:
    assert states(owing) == {2: 2, 3: MANY - 2}
    value(owing.do(c.ResetSubscription, "sub", 0))
    assert sum(states(owing).values()) > 1000
    assert left(owing) == ["tidy deliveries 1"]
    assert claim(owing, 1, 0, 1, 2, 3) == [1, 0, 0, [], 0, [], False]  # it has done a step
    assert value(owing.do(c.Unpark, "sub", True, None, 0, 10)) == [0, None]
    finish(owing)
    assert states(owing) == {}
    assert claim(owing, 1, 0, 1, 2, 3)[4] == 3
    assert states(owing) == {1: 3}


def test_a_subscription_can_be_recreated_while_its_deliveries_are_removed(owing: Lab) -> None:
    value(owing.do(c.RemoveSubscription, "sub"))
    assert value(owing.do(c.SaveSubscription, "sub", (), 0, {})) == 2
    assert left(owing)
    owing.close()
    assert verify_file(owing.path).problems == ()
    finish(owing)
    assert states(owing) == {}


@pytest.mark.parametrize("halfway", [0, 1, 2])
def test_a_change_of_order_updates_many_deliveries_in_steps(owing: Lab, halfway: int) -> None:
    value(owing.do(c.UpdateSubscription, "sub", {"order": "none"}))
    assert left(owing) == ["tidy order 1"]
    assert claim(owing, 0, MANY)[3] == []
    for _ in range(halfway):
        owing.do(c.Tidy)
    value(owing.do(c.UpdateSubscription, "sub", {"order": "stream", "on_poison": "park_event"}))
    finish(owing)
    first = "SELECT min(position) FROM delivery WHERE state <> 2 GROUP BY stream ORDER BY 1"
    heads = [position for (position,) in owing.rows(first)]
    assert owing.rows("SELECT position FROM delivery WHERE state = 0 ORDER BY 1") == [
        (position,) for position in heads
    ]
    assert states(owing) == {0: 2, 2: 2, 3: MANY - 4}
    value(owing.do(c.UpdateSubscription, "sub", {"order": "none"}))
    finish(owing)
    assert states(owing) == {0: MANY - 2, 2: 2}


def test_a_store_finishes_pending_work_and_answers_correctly_meanwhile(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        for _ in range(3):
            store.append("s", [NewEvent("E", {"a": n % 9}) for n in range(2000)])
        db.update_store("default", indexed_payload=["a"])
        wanted = 3 * len(range(3, 2000, 9))
        assert len(list(store.read_all(select=select.payload({"a": 3})))) == wanted
        applier = node_of(db).runtime("default").applier
        before = store.append("s", NewEvent("E", {"a": 3})).token.applied
        while applier.known.has_pending_work:
            assert applier.is_open
        assert len(list(store.read_all(select=select.payload({"a": 3})))) == wanted + 1
        assert store.append("s", NewEvent("E")).token.applied > before
        assert store.verify().problems == ()
        db.freeze_store("default")
        db.update_store("default", indexed_payload=["b"])  # a frozen store is tidied, too
        while applier.known.has_pending_work:
            assert applier.is_open


def test_the_next_process_finishes_pending_work(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", [NewEvent("E", {"a": n % 9}) for n in range(3000)])
        with monkeypatch.context() as patch:
            patch.setattr(StoreRuntime, "_queue_tidy_step", lambda _: None)
            db.update_store("default", indexed_payload=["a"])
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        assert len(list(store.read_all(select=select.payload({"a": 3})))) == 333
        store.append("s", NewEvent("E"))
        applier = node_of(db).runtime("default").applier
        while applier.known.has_pending_work:
            assert applier.is_open
        assert store.verify().problems == ()
        assert store.append("s", NewEvent("E"), expected=pyesdb.StreamState.EXISTS).version == 3001


def test_the_next_process_finishes_an_index_although_it_only_reads(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(data_dir, durability="os") as db, monkeypatch.context() as patch:
        db.store().append("s", [NewEvent("E", {"a": n % 9}) for n in range(600)])
        patch.setattr(StoreRuntime, "_queue_tidy_step", lambda _: None)
        db.update_store("default", indexed_payload=["a"])
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        assert len(list(store.read_all(select=select.payload({"a": 3})))) == 67
        runtime = node_of(db).runtime("default")

        def read_indexed_paths() -> tuple[str, ...]:
            return tidy.indexed_paths(runtime.peek(lambda reader: dict(reader.all("meta"))))

        assert read_indexed_paths() == ()
        node_of(db).periodic_tasks.run("age")
        assert runtime.applier.commits
        until(lambda: equals(read_indexed_paths(), ("a",)))
        assert store.verify().problems == ()


def test_a_step_is_bounded_by_bytes_too(lab: Lab) -> None:
    large = b'{"a":1,"text":"' + b"x" * 500_000 + b'"}'
    for _ in range(6):
        lab.append("s", [event(data=large)], ANY)
    lab.configure(indexed_payload=["a"])
    assert len(payloads(lab)) == 3
    assert finish(lab) == 1
    assert len(payloads(lab)) == 6


def test_the_steps_do_not_depend_on_the_cache_of_a_process(lab: Lab) -> None:
    lab.append("s", numbered(0, MANY))
    lab.configure(indexed_payload=["b"])
    lab.configure(indexed_payload=["b", "a"])
    other = Lab(lab.path.with_name("other.db"))
    for number, entry in enumerate([*lab.entries]):
        other.applier.deliver(entry)
        if number == 2:
            other.reopen()
    for _ in range(3):
        lab.do(c.Tidy)
        other.applier.deliver(lab.entries[-1])
        assert other.end() == lab.end()
    other.close()
