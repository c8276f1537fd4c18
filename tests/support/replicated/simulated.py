"""A simulated replicated log, for tests: one list of entries, and a member for each node.

It has the faults of a network. Batches are lost and sent again, and become an entry late, twice or
in another order than they were sent. Members get entries late, several at once, and repeatedly. The
contract of `log.contract` holds nevertheless.

Either the caller advances it (`step`, `settle`): then the same seed and the same calls give the
same run. Or a thread does (`run`).
"""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from pyesdb.engine.log.contract import Batch, Deliver, LogStatus, NotYetError, State
from pyesdb.engine.log.part_log import PartLog, PartLogs
from pyesdb.engine.log.part_sender import Flight, Job
from pyesdb.engine.log.parts import Location, PartIndex
from pyesdb.model.commands import Entry


class FaultRates(NamedTuple):
    """The probability of each fault at each step, 0 to 1."""

    idle: float = 0.3
    """Nothing happens, although something could."""
    lost: float = 0.1
    """A batch is lost on its way, and sent again."""
    late: float = 0.05
    """A batch is taken for lost, and becomes an entry hundreds of steps later."""
    unconfirmed: float = 0.15
    """A batch becomes an entry, but its sender is not told, and sends it again."""
    reorder: float = 0.3
    """A later batch overtakes the first one."""
    again: float = 0.2
    """A member gets its latest entries once more."""
    replay: float = 0.02
    """A member gets all entries again from the first one."""


_LATE_STEPS = 400


class SharedLog:
    """The list of entries and its members.

    `clock()` is the time of the next entry (us). The first entry has the number `after` + 1.
    """

    def __init__(
        self,
        seed: int,
        clock: Callable[[], int],
        rates: FaultRates | None = None,
        after: int = 0,
    ) -> None:
        self.entries: list[Entry] = []
        self.after = after
        self._random = Random(seed)
        self._clock = clock
        self._rates = rates or FaultRates()
        self._status = LogStatus(State.OPEN)
        self._sent: list[Batch] = []
        """Copies of batches on their way."""
        self._late: list[tuple[int, Batch]] = []
        """Copies that arrive later, with the step at which they do."""
        self._steps = 0
        self._members: list[SimulatedLog] = []
        self._changed = threading.Condition(threading.RLock())
        self._runs = False

    @property
    def last(self) -> int:
        """The number of the last entry."""
        return self.after + len(self.entries)

    @property
    def status(self) -> LogStatus:
        """Whether batches become entries. To set it ends or begins an outage."""
        return self._status

    @status.setter
    def status(self, standing: LogStatus) -> None:
        with self._changed:
            self._status = standing
            for member in self._members:
                member.tell = True
            self._changed.notify_all()

    def member(self) -> SimulatedLog:
        """Add a member; returns its log."""
        with self._changed:
            made = SimulatedLog(self)
            self._members.append(made)
            return made

    def remove(self, member: SimulatedLog) -> None:
        """Stop delivering to a member. Copies of its batches that are on their way stay."""
        with self._changed:
            self._members = [other for other in self._members if other is not member]
            self._changed.notify_all()

    def send(self, batch: Batch, member: SimulatedLog | None = None) -> None:
        """Send a copy of a batch. With `member` it is sent again until it is settled."""
        with self._changed:
            if member is not None:
                member.unsettled[batch] = None
            self._sent.append(batch)
            self._changed.notify_all()

    def woken(self) -> None:
        """Let the thread check again, because a member has more to do."""
        with self._changed:
            self._changed.notify_all()

    # -- time

    def step(self) -> bool:
        """Advance by one step; returns whether anything is left to do."""
        with self._changed:
            self._steps += 1
            if self._status.state is State.OPEN:
                self._advance()
            self._send_again()
            waiting = [member for member in self._members if member.has_more()]
            member = self._random.choice(waiting) if waiting else None
        if member is not None and not self._chance(self._rates.idle):
            self._deliver(member)
        with self._changed:
            return self._has_work()

    def settle(self) -> None:
        """Advance until each batch is an entry or has expired, and each member has all entries."""
        while self.step():
            pass

    def run(self) -> None:
        """Let a thread advance it whenever there is something to do, until no member is left."""
        with self._changed:
            if not self._runs:
                self._runs = True
                threading.Thread(target=self._run, daemon=True, name="simulated-log").start()

    def _run(self) -> None:
        while True:
            with self._changed:
                while self._members and not self._has_work():
                    self._changed.wait()
                if not self._members:
                    self._runs = False
                    return
            self.step()

    def _has_work(self) -> bool:
        can_order = self._status.state is State.OPEN
        return (
            any(member.has_more() for member in self._members)
            or (can_order and bool(self._sent or self._late))
            or (can_order and any(member.unsettled for member in self._members))
        )

    def _chance(self, chance: float) -> bool:
        return self._random.random() < chance

    # -- batches to entries

    def _advance(self) -> None:
        """Bring one copy of a batch to its end: an entry, mostly."""
        due = [found for found in self._late if found[0] <= self._steps or not self._sent]
        if due:
            self._late.remove(due[0])
            self._order(due[0][1])
        elif self._sent and not self._chance(self._rates.idle):
            index = 0
            if self._chance(self._rates.reorder):
                index = self._random.randrange(len(self._sent))
            batch = self._sent.pop(index)
            if self._chance(self._rates.lost):
                return
            if self._chance(self._rates.late):
                later = self._steps + self._random.randint(1, _LATE_STEPS)
                self._late.append((later, batch))
                return
            self._order(batch)

    def _order(self, batch: Batch) -> None:
        """Make an entry of a batch."""
        # the clock may go back; the state machine's time does not
        self.entries.append(Entry(self.last + 1, self._clock(), list(batch.commands)))
        if not self._chance(self._rates.unconfirmed):
            for member in self._members:
                member.settle(batch)

    def _send_again(self) -> None:
        """Send the batches again of which no copy is on its way; drop expired ones."""
        sent = set(map(id, self._sent))
        for member in self._members:
            for batch in list(member.unsettled):
                if batch.expires < self._clock():
                    member.settle(batch)
                    member.tell = True
                elif id(batch) not in sent and self._status.state is State.OPEN:
                    self._sent.append(batch)

    # -- entries to members

    def _deliver(self, member: SimulatedLog) -> None:
        with self._changed:
            rates, deliver = self._rates, member.deliver
            if deliver is None:
                return
            first = member.sent
            if self._chance(rates.replay):
                first = self.after
            elif self._chance(rates.again):
                first = max(self.after, first - self._random.randint(1, 5))
            last = min(self.last, member.sent + self._random.randint(1, 10))
            member.sent, member.tell = max(member.sent, last), False
            found = self.entries[first - self.after : last - self.after]
            member.delivering = threading.get_ident()
        try:
            deliver(found)
        except NotYetError as pause:
            member.sent = min(member.sent, first)
            time.sleep(pause.delay_s)
        finally:
            with self._changed:
                member.delivering = None
                self._changed.notify_all()


class SimulatedLog:
    """The log of one member, a `log.contract.Log`."""

    def __init__(self, shared: SharedLog) -> None:
        self._shared = shared
        self.deliver: Deliver | None = None
        self.sent = 0
        """The number of the last entry that the member was given."""
        self.tell = False
        """Whether the member must be called although there is no new entry."""
        self.unsettled: dict[Batch, None] = {}
        self.delivering: int | None = None
        """The thread that delivers entries now."""

    def has_more(self) -> bool:
        """Whether there is something to deliver."""
        return self.deliver is not None and (self.sent < self._shared.last or self.tell)

    def start(self, applied: int, clock: int, deliver: Deliver) -> None:
        """See `log.contract.Log`."""
        del clock
        if not self._shared.after <= applied <= self._shared.last:
            raise ValueError(f"the log has no entry {applied}: it ends at {self._shared.last}")
        self.deliver = deliver
        self.sent = applied
        self._shared.woken()

    def propose(self, batch: Batch) -> None:
        """See `log.contract.Log`."""
        self._shared.send(batch, self)

    def settle(self, batch: Batch) -> None:
        """See `log.contract.Log`."""
        self.unsettled.pop(batch, None)

    def remind(self, delay_s: float) -> None:
        """See `log.contract.Log`. The delay lasts until a later step."""
        del delay_s
        self.tell = True
        self._shared.woken()

    @property
    def status(self) -> LogStatus:
        """See `log.contract.Log`."""
        return self._shared.status

    def close(self) -> None:
        """See `log.contract.Log`."""
        self.deliver = None
        self.unsettled.clear()
        self._shared.remove(self)
        while self.delivering not in (None, threading.get_ident()):
            time.sleep(0.001)


class SimulatedCarrier:
    """One process's index of a `SharedLog` whose entries are the messages of a shared stream.

    It is a `log.part_log.Carrier`, and works in the steps of that log. The log never loses a
    message, so a store is released as soon as the index has its last entry.
    """

    def __init__(self, shared: SharedLog) -> None:
        self._shared = shared
        self._flights: dict[Flight, Batch] = {}
        self._jobs: list[Job] = []
        self.now = shared._clock
        self.fetches = 0
        self.logs = PartLogs(self)
        self._member = shared.member()
        self._member.start(0, 0, self._step)

    def log(self, incarnation: int, after: int = 0) -> PartLog:
        """Return the log of a period, which is not started."""
        return PartLog(self.logs, f"store-{incarnation}", (incarnation, after))

    def close(self) -> None:
        """End the process."""
        self._member.close()

    def _step(self, messages: Sequence[Any]) -> None:
        logs, jobs, self._jobs = self.logs, self._jobs, []
        logs.set_status(self._shared.status)
        for message in messages:
            if message.seq > logs.index.messages:
                logs.add(message.time, message.commands[0])
        for log, progress in logs.list_unconfirmed().items():
            if progress.entry <= logs.index.last_entry(log.period):
                log.decide(progress, State.OPEN)
        for job in jobs:
            job()

    def send(self, flight: Flight) -> None:
        body: Any = self.logs.sender.encode(flight, self.logs.index.prefix())
        self._flights[flight] = Batch([body], flight.expires)
        self._member.propose(self._flights[flight])

    def withdraw(self, flight: Flight) -> None:
        self._member.settle(self._flights.pop(flight))

    def call_later(self, delay_s: float, job: Job) -> None:
        self._jobs.append(job)
        if job != self.logs.sender._expire:  # it repeats itself, so `settle` would not return
            self._member.remind(delay_s)

    def apply(self, jobs: Sequence[Job]) -> None:
        for job in jobs:
            self.call_later(0.0, job)

    def confirm(self) -> None:
        self._member.remind(0.0)

    def fetch(self, log: PartLog, index: PartIndex, locations: Sequence[Location]) -> None:
        self.fetches += 1
        batches: dict[Location, Any] = {}
        for location in locations[: self._shared._random.randrange(4)]:
            message: Any = self._shared.entries[location.message - 1]
            index.restore(message.seq, message.time, message.commands[0])
            batches[location] = index.get_batch(location)
        self.call_later(0.0, partial(log.on_fetched, index, batches))
