"""An expiry that visits only the due streams hides the same events as a full walk."""

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pyesdb.engine.machine.expiry import CURSOR, HAS_STREAM_LIMITS, find_next_expiry
from pyesdb.model import commands as c
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, START, Lab, events, value

STEP = 3
AGES = None, None, 5 * SECOND, 30 * SECOND, 400 * SECOND
UPGRADE_AT = 40


def expire(lab: Lab, after: int | None, own_time: int, log_time: int) -> None:
    while after is not None:
        after = value(lab.send(lab.make(c.Expire, own_time, after, STEP), at=log_time)[0])


def visibility(lab: Lab) -> list[tuple[int, ...]]:
    return lab.rows("SELECT id, state, first FROM stream ORDER BY id")


def some_command(random: Random, lab: Lab, number: int, now: int) -> c.Command:
    def make(kind: Any, *args: Any) -> c.Command:
        return lab.make(kind, *args, id=random.randbytes(16))

    stream = f"s{random.randrange(12)}"
    hidden = lab.rows("SELECT name FROM stream JOIN stream_hiding ON stream = id ORDER BY id")
    append = lab.appending((stream, ANY, events(random.randint(1, 3))), id=random.randbytes(16))
    return random.choice(
        [
            *[append] * 7,
            *[make(c.SetStreamMetadata, stream, {"max_age": random.choice(AGES)})] * 4,
            *[make(c.RecoverStream, random.choice(hidden or [(stream,)])[0], now)] * 3,
            make(c.SetStreamMetadata, stream, {"max_count": random.choice((None, 2))}),
            make(c.Configure, number, {"max_age": random.choice(AGES[1:])}),
            make(c.TruncateStream, stream, random.randrange(40)),
            make(c.DeleteStream, stream, ANY),
            make(c.Scavenge, 0, 5),
        ]
    )


@pytest.mark.usefixtures("short_index_runs")
@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.slow if n < 4 else pytest.mark.long) for n in range(30)],
)
def test_the_due_streams_hide_the_same_events_as_a_full_walk(
    lab: Lab, tmp_path: Path, seed: int
) -> None:
    random, now, hiding_checks, skipped_checks = Random(seed), START, 0, 0
    with closing(Lab(tmp_path / "walked.db")) as walked:
        for store in (lab, walked):
            store.do(c.RaiseMachine, 5)
        for number in range(1, 300):
            now += random.choice([1, 2, 3, 5] * 8 + [-40, 40]) * SECOND
            commands = [some_command(random, lab, number, now) for _ in range(random.randint(1, 3))]
            if number == UPGRADE_AT:
                commands.insert(1, lab.make(c.RaiseMachine, 6, id=random.randbytes(16)))
            assert lab.send(*commands, at=now) == walked.send(*commands, at=now)
            if random.random() < 0.05:
                lab.reopen()
            if random.random() < 0.5:
                own_time, tx = now + random.choice((0, 0, 0, -60, 60)) * SECOND, lab.tx
                before = visibility(walked)
                expire(walked, 0, own_time, now)
                due_at = find_next_expiry(tx.all, tx.meta, tx.settings.max_age, STEP)
                if number < UPGRADE_AT or own_time > due_at:
                    expire(lab, c.DUE_STREAMS, own_time, now)
                else:
                    skipped_checks += 1
                assert visibility(lab) == visibility(walked), number
                hiding_checks += visibility(walked) != before
    assert min(hiding_checks, skipped_checks) > 10
    with closing(Lab(tmp_path / "replica.db")) as replica:  # it has had no restart
        assert [replica.applier.deliver(entry) for entry in lab.entries] == lab.answers
        assert replica.end() == lab.end()


def test_version_5_takes_the_due_streams_for_a_full_walk(lab: Lab) -> None:
    lab.do(c.RaiseMachine, 5)
    lab.configure(max_age=SECOND)
    for stream in "abc":
        lab.append(stream)
    lab.do(c.SetStreamMetadata, "c", {"max_age": SECOND})
    assert value(lab.do(c.Expire, lab.now, c.DUE_STREAMS, 2)) == 2
    assert [first for _, _, first in visibility(lab)] == [1, 1, 0]
    assert not {CURSOR, HAS_STREAM_LIMITS} & set(lab.meta())
