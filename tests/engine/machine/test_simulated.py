"""Several files fed from one list of entries, unkindly: all end equal, whatever happened."""

import threading
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pyesdb import select
from pyesdb.engine.log.contract import Batch, Log, LogStatus, State
from pyesdb.engine.machine.subscriptions import DEFERRED, OVERDUE
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended, Done, Outcome
from pyesdb.model.commands import set_expiry
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.versions import ANY, EXISTS, NO_STREAM
from tests.support.machine.digest import logical_digest
from tests.support.machine.lab import SECOND, START
from tests.support.replicated.simulated import FaultRates, SharedLog

FAULTS = {
    "calm": FaultRates(0, 0, 0, 0, 0, 0, 0),
    "usual": FaultRates(),
    "storm": FaultRates(
        0.6, lost=0.3, late=0.2, unconfirmed=0.4, reorder=0.8, again=0.5, replay=0.1
    ),
}


class Member:
    """One file, fed by the simulated log. It settles a batch when its last command is applied."""

    def __init__(self, sim: SharedLog, path: Path) -> None:
        files.create(path, {"database": "lab", "store": "lab", "incarnation": 1})
        self.outcomes: dict[bytes, list[Outcome]] = {}
        self.applied: list[int] = []
        self.proposed: dict[bytes, Batch] = {}
        self.applier = Applier(path, "os")
        self.log: Log = sim.member()
        self.log.start(0, 0, self.deliver)

    def deliver(self, entries: Sequence[c.Entry]) -> None:
        for entry in entries:
            outcomes = self.applier.deliver(entry)
            if outcomes is not None:
                self._settle(entry, outcomes)

    def _settle(self, entry: c.Entry, outcomes: list[Outcome]) -> None:
        self.applied.append(entry.seq)
        for command, outcome in zip(entry.commands, outcomes, strict=True):
            self.outcomes.setdefault(command.id, []).append(outcome)
        if batch := self.proposed.pop(entry.commands[-1].id, None):
            self.log.settle(batch)

    def propose(self, command: c.Command, now: int) -> None:
        batch = Batch(set_expiry([command], now), now + EXPIRES_US)
        self.proposed[command.id] = batch
        self.log.propose(batch)

    def end(self) -> tuple[bytes, str]:
        self.applier.begin()
        self.applier.rollback()
        assert self.applier.known.tx is not None
        return self.applier.known.tx.state.chain, repr(logical_digest(self.applier.file.connection))


class Clock:
    """A clock that jumps, forwards and backwards, by a seed; `now` is the right time."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.now = START

    def __call__(self) -> int:
        return self.now + self._random.choice((0, 0, 0, -3600, 5)) * SECOND


def some_command(random: Random, number: int) -> c.Command:
    """One of everything that users do, on few streams, tags and types."""
    id_ = number.to_bytes(16)
    stream = f"s{random.randrange(4)}"
    match random.randrange(12):
        case 0:
            kinds = random.choice((False, False, False, True))
            return c.with_digest(c.DeleteStream, id_, stream, ANY, kinds and number > 250)
        case 1:
            return c.with_digest(c.TruncateStream, id_, stream, random.randrange(20))
        case 2:
            changes = {"max_count": random.choice((None, 3)), "max_age": 50 * SECOND}
            return c.with_digest(c.SetStreamMetadata, id_, stream, changes)
        case 3:
            return c.with_digest(c.Scavenge, id_, 0, random.randint(1, 9))
        case 4:
            return c.with_digest(c.Expire, id_, START + number * SECOND, 0, 100)
        case 5:
            args = ("src", stream, random.randrange(5), b"%d" % number, "text/plain", b"")
            return c.with_digest(c.RecordSnapshot, id_, *args)
        case 6:
            settings = {"indexed_payload": random.sample(["a", "b"], random.randrange(3))}
            return c.with_digest(c.Configure, id_, number, settings)
        case _:
            return some_append(random, number, stream)


def some_delivery(random: Random, number: int, cursor: int, head: int) -> c.Command:
    """A command of one of two consumers of subscription 1, for positions up to `head`."""
    id_, consumer = number.to_bytes(16), random.choice((b"a", b"b"))
    if random.random() < 0.5:
        new = tuple(range(cursor + 1, head + 1))
        return c.with_digest(c.Claim, id_, 1, 0, consumer, cursor, head, new, 9)
    actions = ("defer", "defer", "retry", "skip")
    nacks = tuple(
        c.Nack(position, action, "", START + (number + 5) * SECOND if action == "defer" else 0)
        for position, action in ((p, random.choice(actions)) for p in range(1, head + 1))
        if random.random() < 0.7
    )
    return c.with_digest(c.Settle, id_, 1, 0, consumer, (), nacks)


def some_append(random: Random, number: int, stream: str) -> c.AppendEvents:
    new = [
        (
            f"T{random.randrange(6)}",
            (number * 100 + n).to_bytes(16),
            None,
            None,
            b'{"a":%d,"b":"x"}' % n,
            b"",
            tuple(sorted(random.sample([f"t{k}" for k in range(30)], random.randrange(4)))),
        )
        for n in range(random.randrange(4))
    ]
    expected = random.choice((ANY, ANY, NO_STREAM, EXISTS, random.randrange(10)))
    parts = [c.stream_append(stream, expected, new)]
    if random.random() < 0.3:
        parts.append(c.stream_append("shared", ANY, new[:1]))
    condition = c.Condition(select.tags("t1", "t2").clauses, number // 2)
    return c.append_events(
        number.to_bytes(16),
        parts,
        condition if random.random() < 0.3 else None,
        ("src", number) if random.random() < 0.3 else None,
        many=len(parts) > 1,
    )


@pytest.mark.slow
@pytest.mark.parametrize("rates", FAULTS)
@pytest.mark.parametrize("seed", range(3))
def test_all_replicas_end_with_equal_files(tmp_path: Path, seed: int, rates: str) -> None:
    random = Random(seed)
    clock = Clock(random)
    sim = SharedLog(seed, clock, FAULTS[rates])
    members = [Member(sim, tmp_path / f"{n}.db") for n in range(3)]
    for number in range(1, 300):
        if number == 150:
            members.append(Member(sim, tmp_path / "late.db"))  # joins late, from the first entry
        chosen = random.choice(members)
        clock.now += SECOND
        chosen.propose(some_command(random, number), clock.now)
        for _ in range(random.randrange(3)):
            sim.step()
        if random.random() < 0.05:
            chosen.applier.close()  # a process ends: what it remembered is gone
    sim.settle()
    ends = {member.end() for member in members}
    assert len(ends) == 1
    for member in members:
        assert member.applied == list(range(1, len(sim.entries) + 1))  # in order, each once
        assert member.outcomes == members[0].outcomes
        member.applier.close()
    once_each(members[0].outcomes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_all_replicas_agree_on_deferred_events(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    clock = Clock(random)
    sim = SharedLog(seed, clock, FAULTS["usual"])
    members = [Member(sim, tmp_path / f"{n}.db") for n in range(3)]
    members[0].propose(c.with_digest(c.RaiseMachine, b"raise".ljust(16), 3), clock.now)
    members[0].propose(
        c.with_digest(c.SaveSubscription, b"save".ljust(16), "sub", (), 0, {}), clock.now
    )
    sim.settle()
    states: set[int] = set()
    for number in range(1, 400):
        chosen = random.choice(members)
        clock.now += SECOND
        tx = members[0].applier.known.tx
        assert tx is not None
        states.update(row[1] for row in tx.all("next_deliveries", 1, 0, 1000))
        cursor = tx.all("subscription_at", 1)[0][3]
        command = some_delivery(random, number, cursor, tx.state.position)
        chosen.propose(some_command(random, number) if number % 2 else command, clock.now)
        for _ in range(random.randrange(5)):
            sim.step()
        if chosen is not members[0] and random.random() < 0.05:
            chosen.applier.close()
    sim.settle()
    assert {OVERDUE, DEFERRED} <= states
    assert len({member.end() for member in members}) == 1
    for member in members:
        assert member.outcomes == members[0].outcomes
        member.applier.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_all_replicas_agree_on_stream_recoveries(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    clock = Clock(random)
    sim = SharedLog(seed, clock, FAULTS["storm"])
    members = [Member(sim, tmp_path / f"{n}.db") for n in range(3)]
    recoveries: list[bytes] = []
    for number in range(1, 300):
        chosen, command = random.choice(members), some_command(random, number)
        clock.now += SECOND // 10
        if number == 40:  # earlier deletions are not recorded
            command = c.with_digest(c.RaiseMachine, command.id, c.RECOVERS_SINCE)
        elif number % 4 == 1:
            stream = f"s{random.randrange(4)}"
            command = c.with_digest(c.RecoverStream, command.id, stream, clock.now)
            recoveries.append(command.id)
        chosen.propose(command, clock.now)
        for _ in range(random.randrange(8)):
            sim.step()
        if random.random() < 0.05:
            chosen.applier.close()
    sim.settle()
    assert any(isinstance(members[0].outcomes[id_][0], Done) for id_ in recoveries)
    assert len({member.end() for member in members}) == 1
    for member in members:
        assert member.outcomes == members[0].outcomes
        member.applier.close()
    assert verify_file(tmp_path / "0.db").ok


def once_each(outcomes: dict[bytes, list[Outcome]]) -> None:
    """A command that came twice stored its events once: one first answer, then duplicates."""
    for answers in outcomes.values():
        appended = [answer for answer in answers if isinstance(answer, Appended)]
        assert sum(not answer.duplicate for answer in appended) <= 1


def test_the_simulation_repeats_and_reorders_entries(tmp_path: Path) -> None:
    """Without repeats and overtaking the other test would prove little."""
    sim = SharedLog(1, Clock(Random(1)), FAULTS["storm"])
    member = Member(sim, tmp_path / "store.db")
    delivered: list[int] = []

    def deliver(entries: Any) -> None:
        delivered.extend(entry.seq for entry in entries)
        member.deliver(entries)

    member.log.start(0, 0, deliver)
    for number in range(1, 60):
        member.propose(some_command(Random(number), number), START)
        sim.step()
    sim.settle()
    proposed = [entry.commands[0].id for entry in sim.entries]
    assert len(set(proposed)) == 59 < len(proposed)
    assert proposed != sorted(proposed)
    assert len(delivered) > len(set(delivered)) == len(sim.entries)
    assert member.applied == sorted(set(delivered))
    member.applier.close()


def test_the_same_seed_gives_the_same_run(tmp_path: Path) -> None:
    runs = []
    for name in "ab":
        sim = SharedLog(5, Clock(Random(5)))
        member = Member(sim, tmp_path / f"{name}.db")
        for number in range(1, 50):
            member.propose(some_command(Random(number), number), START)
            sim.step()
        sim.settle()
        runs.append((sim.entries, member.end()))
        member.applier.close()
    assert runs[0] == runs[1]


def test_a_closed_member_receives_no_further_entries(tmp_path: Path) -> None:
    sim = SharedLog(2, Clock(Random(2)))
    first, second = (Member(sim, tmp_path / f"{n}.db") for n in range(2))
    for number in range(1, 10):
        first.propose(some_command(Random(number), number), START)
    sim.settle()
    second.log.close()
    first.propose(some_command(Random(11), 11), START)
    sim.settle()
    assert first.applier.known.last_entry == len(sim.entries) > second.applier.known.last_entry >= 9
    for member in (first, second):
        member.applier.close()


def test_commands_wait_without_a_leader_and_are_ordered_later(tmp_path: Path) -> None:
    sim = SharedLog(3, Clock(Random(3)))
    member = Member(sim, tmp_path / "store.db")
    told: list[State] = []

    def deliver(entries: Any) -> None:
        told.append(member.log.status.state)
        member.deliver(entries)

    member.log.start(0, 0, deliver)
    sim.status = LogStatus(State.NO_LEADER, 1.0)
    member.propose(some_command(Random(1), 1), START)
    sim.settle()
    assert not sim.entries
    assert set(told) == {State.NO_LEADER}
    sim.status = LogStatus(State.OPEN)
    sim.settle()
    assert member.applier.known.last_entry == len(sim.entries) >= 1
    member.applier.close()


def test_an_expired_batch_is_not_sent_again(tmp_path: Path) -> None:
    clock = Clock(Random(4))
    sim = SharedLog(4, lambda: clock.now, FaultRates(0, lost=1, late=0, unconfirmed=0))
    member = Member(sim, tmp_path / "store.db")
    member.propose(some_command(Random(1), 1), START)
    for _ in range(50):
        assert sim.step()
    clock.now += EXPIRES_US + 1
    sim.settle()
    assert not sim.entries
    member.applier.close()


def test_the_thread_of_the_simulation_runs_until_its_last_member_closes(tmp_path: Path) -> None:
    """It ends with its last member, and does not wait for silence."""
    sim = SharedLog(5, lambda: START)
    member = Member(sim, tmp_path / "store.db")
    done = threading.Event()

    def deliver(entries: Any) -> None:
        member.deliver(entries)
        if len(member.outcomes) == 40:
            done.set()

    member.log.start(0, 0, deliver)
    sim.run()
    for number in range(1, 41):
        member.propose(some_command(Random(number), number), START)
    assert done.wait(60)
    member.log.close()
    member.applier.close()
    while sim._runs:
        time.sleep(0.001)
