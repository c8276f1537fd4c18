"""Seeded schedules of a small cluster: whatever the log and the disks do, all copies end equal."""

import time
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec
import pytest

from pyesdb.engine.log.contract import LogStatus, State
from pyesdb.engine.store.writing import follower
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended
from pyesdb.model.errors import OutcomeUnknown, PyesdbError
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.versions import ANY
from tests.support.options import chosen
from tests.support.replicated.members import FAULTS, SECOND, Call, Cluster, Member

QUICK, SLOW = 20, 250
"""Schedules of one test: each has a seed of its own."""
SEED = int(chosen.seed or 0)


class Made(NamedTuple):
    """An append of one event, and its calls: a client may repeat it on another node."""

    event: bytes
    calls: list[Call]
    acknowledged_before: set[bytes]
    """The events that were acknowledged before it was made."""


def command(random: Random, number: int) -> c.AppendEvents:
    event = ("T", number.to_bytes(16), None, None, b"{}", b"", ())
    stream = f"s{random.randrange(3)}"
    expected = random.choice((ANY, ANY, ANY, random.randrange(-1, 5)))
    id_ = (number * 2 + random.randrange(2)).to_bytes(16)
    return c.append_events(id_, [c.stream_append(stream, expected, [event])])


def acknowledged(made: list[Made]) -> set[bytes]:
    return {
        each.event for each in made if any(isinstance(call.answer, Appended) for call in each.calls)
    }


def something_else(cluster: Cluster, made: list[Made]) -> None:
    """An outage, a failed write, a crash, a new member, a call that is repeated elsewhere."""
    random = cluster.random
    member = random.choice(cluster.members)
    match random.randrange(9):
        case 0:
            since = random.choice((0.0, time.monotonic()))  # long ago, or just now
            cluster.log.status = LogStatus(State.NO_LEADER, since)
        case 1 | 2 | 3:
            cluster.log.status = LogStatus(State.OPEN)
        case 4:
            member.fail_a_commit(stored=random.random() < 0.5)
        case 5:
            member.crash()
        case 6 if len(cluster.members) < 5:
            cluster.join()
        case 7:
            cluster.now += random.choice((1, 30, 130)) * SECOND
        case 8 if made:
            again = random.choice(made)
            copy = msgspec.structs.replace(again.calls[0].command, expires=0)
            again.calls.append(member.post(copy))


def disturb_waiting(cluster: Cluster, member: Member) -> None:
    """A new home, a read, a crash, a power cut, or damage to a file of waiting entries."""
    random, file = cluster.random, member.waiting_file
    content = file.read_bytes() if file.exists() else b""
    place = random.randrange(len(content) + 1)
    match random.randrange(12):
        case 0:
            member.is_home = not member.is_home
        case 1:
            member.proposer.apply_waiting()
        case 2:
            on_disk = member.progress_on_disk()
            member.crash()
            member.start_closed()
            assert member.proposer.follower.received.entry == on_disk.entry
        case 3 if content:
            file.write_bytes(content[:place])
        case 4 if content:
            file.write_bytes(content[:place] + b"\xfe" + content[place + 1 :])
        case 5:
            file.unlink(missing_ok=True)
        case 6 if content:  # the power fails after the entries were applied, and the file returns
            member.proposer.apply_waiting()
            member.crash()
            file.write_bytes(content[:place])
            member.crash()
            member.start_closed()


def run(folder: Path, seed: int) -> int:
    """Return how often a member had waiting entries."""
    cluster = Cluster(folder, seed, FAULTS[seed % len(FAULTS)])
    random = cluster.random
    made: list[Made] = []
    waits = 0
    for member in cluster.members[1:]:
        member.is_home = seed % 2 == 0
    for number in range(1, 40):
        cluster.now += random.randrange(SECOND)
        if random.random() < 0.2:
            something_else(cluster, made)
        homes = [member for member in cluster.members if member.is_home]
        if len(homes) < len(cluster.members):
            disturb_waiting(cluster, random.choice(cluster.members))
            random.choice(cluster.members).rest()
            waits += sum(member.waiting_file.exists() for member in cluster.members)
        new = command(random, number)
        before = acknowledged(made)
        posted = random.choice(homes * 8 + cluster.members).post(new)
        made.append(Made(new.appends[0].events[0][1], [posted], before))
        for _ in range(random.randrange(12)):
            cluster.log.step()
    cluster.log.status = LogStatus(State.OPEN)
    cluster.follow()
    cluster.log.settle()
    cluster.now += EXPIRES_US + SECOND  # ends every doubt
    cluster.follow()
    cluster.log.settle()
    for member in cluster.members:
        member.is_home = True
        member.proposer.apply_waiting()
    cluster.log.settle()
    check(cluster, made)
    cluster.close()
    return waits


def check(cluster: Cluster, made: list[Made]) -> None:
    assert {member.chain() for member in cluster.members} == {cluster.members[0].chain()}
    assert cluster.members[0].chain()[0] == cluster.log.last
    assert not any(member.waiting_file.exists() for member in cluster.members)
    stored = cluster.members[0].events()
    assert all(member.events() == stored for member in cluster.members)
    assert all(len(call.answers) == 1 for member in cluster.members for call in member.calls)
    positions = {event: position for position, event in stored}
    assert len(positions) == len(stored)  # each at most once
    for each in made:
        for call in each.calls:
            if isinstance(call.answer, Appended):
                assert positions[each.event] == call.answer.results[0][3]
        position = positions.get(each.event)
        if position is not None:  # what was acknowledged before it was made comes first
            assert all(positions[event] < position for event in each.acknowledged_before)
        certain = [
            isinstance(call.answer, PyesdbError) and not isinstance(call.answer, OutcomeUnknown)
            for call in each.calls
        ]
        assert position is None or not all(certain)  # all were told that nothing was stored


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "_RETRY_MAX_S", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", [0, 1, *(pytest.param(part, marks=pytest.mark.long) for part in (2, 3, 4))]
)
def test_every_member_stores_each_acknowledged_event_exactly_once(
    tmp_path: Path, part: int
) -> None:
    schedules(tmp_path, SEED + part * QUICK, QUICK)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(10))
def test_every_event_is_stored_once_in_thousands_of_schedules(
    tmp_path: Path, part: int, unrecorded: None
) -> None:
    schedules(tmp_path, SEED + 1000 + part * SLOW, SLOW)


def schedules(folder: Path, first: int, count: int) -> None:
    waits = 0
    for seed in range(first, first + count):
        place = folder / str(seed)
        place.mkdir()
        try:
            waits += run(place, seed)
        except BaseException as error:
            error.add_note(f"schedule {seed}")
            raise
    assert waits > count
