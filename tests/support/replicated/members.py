"""Members of a cluster in one process and one thread: each has a file, fed by one simulated log.

Calls are posted, so nothing blocks, and the same seed gives the same run.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import apsw

from pyesdb.engine.log.periods import End, LogProgress
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.health import Health
from pyesdb.engine.store.offline.commit import last_state
from pyesdb.engine.store.writing import waiting
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.pending import PostedCall
from pyesdb.engine.store.writing.proposer import Proposer
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Outcome
from pyesdb.model.errors import DatabaseClosed, Internal
from tests.support.replicated.simulated import FaultRates, SharedLog

SECOND = 1_000_000
START = 1_700_000_000 * SECOND

FAULTS = (
    FaultRates(0, 0, 0, 0, 0, 0, 0),
    FaultRates(),
    FaultRates(0.6, 0.3, 0.2, 0.4, reorder=0.8, again=0.5, replay=0.1),
)


def run_here(function: Callable[[], None]) -> bool:
    function()
    return True


class FailingOnce:
    """A write connection whose next COMMIT fails, before or after it took effect."""

    def __init__(self, real: Any, *, stored: bool) -> None:
        self._real = real
        self._stored = stored

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def execute(self, text: str, *args: Any) -> Any:
        if text != "COMMIT":
            return self._real.execute(text, *args)
        if self._stored:
            self._real.execute(text)
        raise apsw.IOError("disk I/O error")


class Member:
    """One node's copy of the store."""

    def __init__(self, shared: SharedLog, path: Path, clock: Callable[[], int]) -> None:
        if not path.exists():
            path.parent.mkdir(exist_ok=True)
            files.create(path, {"database": "lab", "store": "lab", "incarnation": 1})
        self.path = path
        self.applied: list[int] = []
        self.calls: list[Call] = []
        """The calls that must get an answer."""
        self._shared, self._clock = shared, clock
        self.is_home = True
        """If not, its entries wait in a file while it is closed."""
        self.waiting_file = path.with_name(waiting.NAME)
        self._start()

    def _start(self) -> None:
        self.applier = Applier(self.path, "os")
        self.log = self._shared.member()
        self.proposer = Proposer(
            self.applier, self.log, run_here, Internal, self._note, self._clock
        )
        self.proposer.follower.waiting.is_allowed = lambda: not self.is_home
        self.health = Health(self.path, Mock(), Mock(), self.proposer.follower)

    def crash(self) -> None:
        """End the process and begin another one on the same file. Calls get no answer."""
        self.log.close()
        self.applier.close()
        self.calls = [call for call in self.calls if call.answers]
        self._start()

    def start_closed(self) -> None:
        """Follow the log without opening the file, as a node does that has its state in a cache."""
        self.proposer.follower.start_closed(last_state(self.path, None), End(), 0)
        self.proposer.follow()

    def rest(self) -> None:
        """Close the file, unless a call needs it."""
        self.proposer.run_if_idle(self.applier.close)

    def progress_on_disk(self) -> LogProgress:
        """What the files would give a roll call."""
        state = last_state(self.path, None)
        records = waiting.read_records(self.path)
        return waiting.add_progress(LogProgress(state.seq, state.clock), records)

    def _note(self, entry: c.Entry) -> None:
        self.applied.append(entry.seq)

    def post(self, command: c.Command) -> Call:
        call = Call(command)
        self.calls.append(call)
        self.proposer.post(call.posted)
        return call

    def fail_a_commit(self, *, stored: bool) -> None:
        """Let the next COMMIT fail."""
        if self.applier.file.connection is not None:
            self.applier.file.connection = FailingOnce(  # type: ignore[assignment]
                self.applier.file.connection, stored=stored
            )

    def close(self) -> None:
        self.proposer.close(DatabaseClosed())

    def chain(self) -> tuple[int, bytes]:
        """The last entry and the chain, as the file has them."""
        applier = Applier(self.path, "os")
        applier.begin()
        applier.rollback()
        assert applier.known.tx is not None
        state = applier.known.tx.state
        applier.close()
        return state.seq, state.chain

    def events(self) -> list[tuple[int, bytes]]:
        """Position and id of all events."""
        reader = files.open_reader(self.path)
        try:
            return reader.execute("SELECT position, id FROM event ORDER BY 1").fetchall()  # type: ignore[return-value]
        finally:
            reader.close()


class Call:
    """A posted command and its answers."""

    def __init__(self, command: c.Command) -> None:
        self.command = command
        self.answers: list[Outcome | BaseException | None] = []
        self.posted = PostedCall(command, self._done)

    def _done(self, call: PostedCall) -> None:
        self.answers.append(call.error or call.outcome)

    @property
    def answer(self) -> Any:
        """Its one answer; None if it has none yet."""
        assert len(self.answers) <= 1
        return self.answers[0] if self.answers else None


class Cluster:
    """The members, their log, and a clock that all of them share."""

    def __init__(self, folder: Path, seed: int, rates: FaultRates, members: int = 3) -> None:
        self.now = START
        self.random = Random(seed)
        self.log = SharedLog(seed, lambda: self.now, rates)
        self._folder = folder
        self.members: list[Member] = []
        for _ in range(members):
            self.join()

    def join(self) -> Member:
        path = self._folder / str(len(self.members)) / "store.db"
        self.members.append(Member(self.log, path, lambda: self.now))
        return self.members[-1]

    def follow(self) -> None:
        """Let all members follow the log, also those without a call."""
        for member in self.members:
            member.proposer.follow()

    def close(self) -> None:
        for member in self.members:
            member.close()
