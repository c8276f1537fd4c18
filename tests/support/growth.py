"""Compares the work of an operation at two sizes, ten times apart. It measures no time.

Each module of tests/system/growth has a function that builds a *subject* of a given size, such as a
store with that many events, and a table `ROWS` of operations on the subject:

    def store_with_events(folder, size):
        with pyesdb.open(folder, durability="os") as db:
            ...
            yield db.store()

    stores = at_two_sizes(store_with_events, 200)
    ROWS = [Row("stats", Store.stats), Row("verify", Store.verify, grows="reads every event")]

    @pytest.mark.parametrize("row", ROWS, ids=str)
    def test_work_does_not_grow_with_the_events(row, stores):
        row.check(stores)

The counts are:

    steps       instructions of SQLite's virtual machine
    statements  SQL statements
    commits     applied log entries
    opens       new connections to files
    calls       calls that the servers of this process have received
    lines       executed lines of the package, on the operation's own thread

Lines also reveal a loop that calls nothing. Other threads' lines depend on timers, so they are not
counted. Nor is the poll for commits of other processes, which a timer starts. Work inside one step
or line is invisible, such as the copy of a dictionary. While the subjects exist, `PeriodicTasks`
starts no thread: a row runs a task with `PeriodicTasks.run`.
"""

import gc
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb.engine.store.writing import applier
from pyesdb.model.commands import Command
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from pyesdb.server.calls.call import ClientState

COUNTS = "steps", "statements", "commits", "opens", "calls", "lines"
_PACKAGE = os.path.dirname(pyesdb.__file__)
_mutex = threading.RLock()
_totals: Counter[str | type] = Counter()
"""The work of all threads so far: `COUNTS`, and the applied commands by their class."""


@dataclass(frozen=True)
class Row:
    """An operation on a subject. It must return only when all its work is done."""

    name: str
    operation: Callable[[Any], object]
    _: KW_ONLY
    prepare: Callable[[Any], object] = lambda _: None
    """Runs before each run of the operation, and is not counted."""
    covers: tuple[type | str, ...] = ()
    """The classes of queries, commands and requests, and the periodic tasks, that the row runs."""
    grows: str = ""
    """Why the work must grow. The row then fails if the work does not grow."""
    ignores: tuple[str, ...] = ()
    """The counts that are not compared."""
    runs: int = 3
    """The lowest counts of this many runs are compared. That leaves out imports, cold caches and
    work that many operations share, such as pruning."""

    def __str__(self) -> str:
        return self.name

    def check(self, subjects: dict[int, Any]) -> None:
        """Run the operation on both subjects, and compare the counts."""
        small, large = (self._count(subjects[size]) for size in sorted(subjects))
        added = max(subjects) - min(subjects)
        grown = [name for name in small if has_grown(small[name], large[name], added)]
        report = ", ".join(f"{name} {small[name]} -> {large[name]}" for name in small)
        print(f"{self} at the sizes {sorted(subjects)}: {report}")
        if self.grows:
            assert grown, f"{self} does not grow, so remove its reason: {report}"
        else:
            assert not grown, f"{self} grows in {', '.join(grown)}: {report}"

    def _count(self, subject: Any) -> dict[str, int]:
        runs = []
        for _ in range(self.runs):
            self.prepare(subject)
            with counting() as counts:
                self.operation(subject)
            for kind in self.covers:
                if isinstance(kind, type) and issubclass(kind, Command):
                    assert counts[kind], f"{self} has applied no {kind.__name__}"
            runs.append(counts)
        return {name: min(run[name] for run in runs) for name in COUNTS if name not in self.ignores}


def has_grown(small: int, large: int, added: int) -> bool:
    """Whether a count has grown by more than a binary search would, after `added` more items.

    The second test finds a cheap loop over all items inside an expensive operation.
    """
    return large > 1.5 * small + 2 or large - small > added / 2


def at_two_sizes(build: Callable[[Path, int], Iterator[Any]], small: int) -> Any:
    """Return a module's fixture with two subjects, by size. `build(folder, size)` yields one."""

    @pytest.fixture(scope="module")
    def subjects(tmp_path_factory: pytest.TempPathFactory, counted: None) -> Iterator[Any]:
        with ExitStack() as stack:
            yield {
                size: stack.enter_context(
                    contextmanager(build)(tmp_path_factory.mktemp("growth") / "data", size)
                )
                for size in (small, 10 * small)
            }

    return subjects


@contextmanager
def counting() -> Iterator[Counter[str | type]]:
    """Count the work of a block. The counter is filled at its end. Needs the fixture `counted`."""
    assert _on_connection in apsw.connection_hooks, "the fixture `counted` is missing"
    counts: Counter[str | type] = Counter()
    lines = 0

    def on_line(frame: FrameType, event: str, _: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return on_line

    def on_call(frame: FrameType, *_: object) -> Any:
        return on_line if frame.f_code.co_filename.startswith(_PACKAGE) else None

    with _mutex:
        before = _totals.copy()
    previous = sys.gettrace()
    gc.disable()  # a collection would run the finalizers of other tests
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(previous)
        gc.enable()
        with _mutex:
            counts.update(_totals - before, lines=lines)


def install_counters(patch: pytest.MonkeyPatch) -> None:
    """Count the work of the databases that are opened from now on, and start no periodic task."""
    apply, create_calls = applier.apply, ClientState.create_calls

    def count_entry(tx: Any, entry: Any) -> Any:
        _add(*map(type, entry.commands), commits=1)
        return apply(tx, entry)

    def count_calls(client: Any, messages: Any, *arguments: Any) -> Any:
        _add(calls=len(messages))
        return create_calls(client, messages, *arguments)

    patch.setattr(apsw, "connection_hooks", [*apsw.connection_hooks, _on_connection])
    patch.setattr(applier, "apply", count_entry)
    patch.setattr(ClientState, "create_calls", count_calls)
    patch.setattr(PeriodicTasks, "_start", lambda _: None)


def _on_connection(connection: apsw.Connection) -> None:
    _add(opens=bool(connection.filename))
    connection.trace_v2(apsw.SQLITE_TRACE_PROFILE, _on_statement, id=__name__)


def _on_statement(trace: dict[str, Any]) -> None:
    _add(statements=1, steps=trace["stmt_status"]["SQLITE_STMTSTATUS_VM_STEP"])


def _add(*kinds: type, **amounts: int) -> None:
    if threading.current_thread().name == "pyesdb-poll":
        return
    with _mutex:
        for kind in kinds:
            _totals[kind] += 1
        for name, amount in amounts.items():
            _totals[name] += amount
