"""Many deferred events. The rules for single ones are in the scenarios `deferred*.txt`."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from pyesdb.engine.log.clock import LogClock
from pyesdb.engine.machine import subscriptions, tidy
from pyesdb.engine.machine.subscriptions import DEFERRED, OVERDUE, WAKE_ROWS
from pyesdb.engine.store.offline.fork import truncate_events
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.poll import poll
from pyesdb.engine.store.reading.read import OneConnection
from pyesdb.model import commands as c
from pyesdb.model.calls import queries as q
from pyesdb.model.events import Origin
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, Lab, value

A = b"consumer-a"
LATER = 1000 * SECOND


def deferring(lab: Lab, count: int) -> None:
    """Subscribe, and defer the `count` events of stream "s"."""
    lab.do(c.RaiseMachine, 3)
    lab.do(c.SaveSubscription, "sub", (), 0, {"window": 1000})
    for start in range(0, count, 1000):
        new = tuple(range(start + 1, min(count, start + 1000) + 1))
        lab.append("s", len(new))
        lab.do(c.Claim, 1, 0, A, start, new[-1], new, 1000)
        nacks = tuple(c.Nack(position, "defer", "", lab.now + LATER) for position in new)
        assert value(lab.do(c.Settle, 1, 0, A, (), nacks)) == len(new)


def claim(lab: Lab, cursor: int, *new: int) -> list[Any]:
    return value(lab.do(c.Claim, 1, 0, A, cursor, max(new, default=cursor), new, 1000))


def states(lab: Lab) -> dict[int, int]:
    return dict(lab.rows("SELECT state, count(*) FROM delivery GROUP BY state"))


@pytest.mark.parametrize("many", [1500, pytest.param(100_000, marks=pytest.mark.slow)])
def test_deferred_events_add_no_cost_to_a_poll_a_claim_or_an_ack(tmp_path: Path, many: int) -> None:
    costs = []
    for count in 0, many:
        lab = Lab(tmp_path / f"{count}.db")
        deferring(lab, count)
        lab.append("s", 40)
        new, steps = tuple(range(count + 1, count + 41)), list[None]()
        reader = Reader(lab.path, read_only=False, keys=None)
        for connection in reader.connection, lab.applier.file.connection:
            connection.set_progress_handler(lambda steps=steps: bool(steps.append(None)), 10)
        source, clock = OneConnection(reader, Origin("lab", 1)), LogClock(lambda lab=lab: lab.now)
        assert len(poll(reader, source, clock, q.Poll(1, A, None, 100, 0, 0, 0)).events) == 40
        assert claim(lab, count, *new)[4:6] == [40, []]
        assert value(lab.do(c.Settle, 1, 0, A, new)) == 40
        costs.append(len(steps))
        reader.connection.close()
        lab.close()
    assert costs[1] < costs[0] * 1.2


def test_a_claim_wakes_a_bounded_number_of_deferred_events(lab: Lab) -> None:
    count = WAKE_ROWS + 10
    deferring(lab, count)
    lab.now += 2 * LATER
    first = [position for position, _, _ in claim(lab, count)[3]]
    assert first == list(range(1, WAKE_ROWS + 1))
    assert states(lab)[DEFERRED] == 10
    assert claim(lab, count)[3] == []
    assert states(lab)[OVERDUE] == 10
    lab.do(c.Settle, 1, 0, A, tuple(first))
    assert len(claim(lab, count)[3]) == 10


def test_a_deletion_drops_deferred_events_in_steps_and_delivers_none_meanwhile(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tidy, "STEP", 4)
    deferring(lab, 10)
    value(lab.do(c.DeleteStream, "s", ANY))
    assert states(lab) == {DEFERRED: 6}
    lab.now += 2 * LATER
    assert claim(lab, 10)[3] == []
    assert value(lab.do(c.Tidy)) == 0
    assert states(lab) == {}


def test_an_older_file_gets_the_deferral_index_with_the_machine_version(lab: Lab) -> None:
    lab.do(c.SaveSubscription, "sub", (), 0, {})
    lab.rows("DROP INDEX delivery_deferred")
    assert claim(lab, 0)[3] == []
    deferring(lab, 0)
    assert claim(lab, 0)[3] == []


@pytest.mark.usefixtures("unrecorded")
@pytest.mark.parametrize("seed", range(2))
def test_the_recorded_count_equals_the_number_of_deferred_rows(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(subscriptions, "FEW", 2)
    random, recorded = Random(seed), 0
    actions = ["defer"] * 12 + ["retry", "retry", "park"]
    deferring(lab, 5)
    assert "deferred 1" not in lab.meta()
    lab.do(c.RaiseMachine, 6)
    for number in range(1, 61):
        lab.append(f"s{random.randrange(4)}", 3)
        [(cursor,)], head = lab.rows("SELECT cursor FROM subscription"), lab.tx.state.position
        claim(lab, cursor, *range(cursor + 1, head + 1))
        nacks = [
            c.Nack(position, random.choice(actions), "", lab.now + random.randrange(40) * SECOND)
            for (position,) in lab.rows("SELECT position FROM delivery WHERE state = 1")
            if random.random() < 0.7
        ]
        lab.do(c.Settle, 1, 0, A, (random.randint(1, head),), tuple(nacks))
        if number % 7 == 0:
            lab.do(c.DeleteStream, f"s{random.randrange(4)}", ANY)
        if number == 30:
            lab.close()
            truncate_events(lab.path, head - 20)
        if number == 60:
            lab.do(c.RemoveSubscription, "sub")
        assert lab.tx.all("subscription_deferred", 1) == [(states(lab).get(DEFERRED, 0),)], number
        if "deferred 1" in lab.meta():
            recorded += 1
            assert lab.tx.all("queued_beside_deferred", 1) == lab.tx.all("subscription_queued", 1)
    assert recorded > 40
