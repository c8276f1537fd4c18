"""`verify`: checks the integrity of a store's file, and gives advice for each problem.

`verify` checks the events up to the head at its start. It uses short transactions, so writers can
continue. It writes in two cases only. It adds checksums to pages that another program wrote
(`repair`). It also runs a checkpoint before it rechecks a page that looks damaged, because a power
cut during a checkpoint may tear a page that is intact in the write-ahead log. The next writer would
run that checkpoint anyway.

Invariants:
- Nothing else is written.
- Damage that can be reported raises no exception.
- Memory does not grow with the store.
"""

from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

from pyesdb.engine.machine.forgetting import FORGOTTEN
from pyesdb.engine.machine.state import State
from pyesdb.engine.machine.stored_appends import array_header_bytes
from pyesdb.engine.sqlite import formats, pages, wal_tail
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.errors import FAILURES, format_remedy, translate
from pyesdb.engine.sqlite.files import close_on_error
from pyesdb.engine.sqlite.forking import yield_to_fork
from pyesdb.engine.store.checking.events import EventCheck
from pyesdb.engine.store.checking.problems import COUNTERS, IDENTITY, LISTED_MAX, Findings
from pyesdb.engine.store.checking.repair import try_repair
from pyesdb.engine.store.checking.state import check_head, last_state, query_or_report
from pyesdb.engine.store.checking.tables import TableCheck
from pyesdb.engine.store.reader import Reader
from pyesdb.model.errors import Corrupt, DiskFull, StoreFailed
from pyesdb.model.results import VerifyResult
from pyesdb.runtime.telemetry.log import store_logger as logger

OnProgress = Callable[[int, int], None]


def verify_file(
    path: Path,
    identity: Mapping[str, int | str] | None = None,
    on_progress: OnProgress | None = None,
    *,
    keys: Keys | None = None,
) -> VerifyResult:
    """Verify a store's file at any path. `identity` has the expected rows of `meta`, if known.

    Raises StoreFailed if there is no file, NewerFormat, and AccessDenied. All other problems are
    reported in the result.
    """
    if not path.exists():
        raise StoreFailed(f"{path} is missing" + format_remedy(path, "restore it from a backup"))
    try:
        try_repair(path)
        reader = _open_checked(path, keys)
    except Corrupt as error:
        return unreadable_result(path, error, on_progress)
    with closing(reader):
        return verify(reader, path, identity or {}, on_progress)


def _open_checked(path: Path, keys: Keys | None) -> Reader:
    """Open a reader; raises Corrupt if the WAL has unreadable commits."""
    reader = Reader(path, read_only=False, keys=keys)
    with close_on_error(reader.connection):
        wal_tail.check(reader.connection, path)
    return reader


def unreadable_result(path: Path, error: Corrupt, on_progress: OnProgress | None) -> VerifyResult:
    """Build the result for a file that SQLite cannot open. Only its pages are checked."""
    findings = Findings(path)
    findings.add("file", "", str(error))
    progress = StepReporter(path.stat().st_size // 4096, on_progress)
    _check_pages(path, findings, progress)
    progress.end()
    return VerifyResult(ok=False, events=0, streams=0, entries=0, problems=findings.problems())


def verify(
    reader: Reader,
    path: Path,
    identity: Mapping[str, int | str],
    on_progress: OnProgress | None = None,
) -> VerifyResult:
    """Verify the file of a read connection. Progress is (done, total) in steps without a unit.

    Pages that another SQLite program wrote are repaired first, because their data may be intact.
    """
    if not reader.read_only:
        try_repair(path)
    findings = Findings(path)
    with reader.transaction():
        start = last_state(reader, findings)
        until = check_head(reader, start, findings)
        (ids,) = query_or_report(reader, findings, "dictionary_ids") or [(start.streams, 0, 0)]
        start_position = _check_identity(reader, identity, findings)
        removals = _count_removals(reader)
    steps = path.stat().st_size // 4096 + until - start_position + 2 * start.events + ids[0]
    progress = StepReporter(steps, on_progress)
    _check_pages(path, findings, progress, lambda: _checkpoint(reader))
    events = EventCheck(reader, findings, until, start.clock, start_position)
    events.run(progress)
    tables = TableCheck(reader, findings, progress, until)
    tables.check_structure()
    tables.check_indexes()
    streams = tables.check_streams(ids[0], start.clock)
    tables.check_pruned()
    tables.check_marks(events.marks, start.seq)
    tables.check_snapshots()
    tables.check_subscriptions()
    tables.check_event_keys()
    tables.check_effects()
    last_recorded = tables.check_commands()
    with reader.transaction():  # the state is in two rows, and an entry may update either
        end = last_state(reader, findings)
    if last_recorded > end.position and not findings.is_unreadable:
        message = f"a command stored events up to position {last_recorded}, after the last entry"
        findings.add("head", "the last state", message)
    if events.is_complete and tables.is_complete and not findings.is_unreadable:
        _check_counters(reader, start, end, events, streams, removals, findings)
    progress.end()
    return VerifyResult(
        ok=not findings.problems(),
        events=events.events,
        streams=streams,
        entries=start.seq,
        problems=findings.problems(),
    )


class StepReporter:
    """Reports progress towards an estimated total. The last report is (total, total)."""

    def __init__(self, total: int, on_progress: OnProgress | None) -> None:
        self.total = max(1, total)
        self.done = 0
        self._on_progress = on_progress

    def __call__(self, steps: int) -> None:
        """Advance by `steps` and report the progress."""
        self.done = min(self.total, self.done + steps)
        if self._on_progress:
            self._on_progress(self.done, self.total)
        yield_to_fork()

    def end(self) -> None:
        """Report completion."""
        self(self.total)


def _checkpoint(reader: Reader) -> None:
    """Checkpoint as much of the write-ahead log as other connections allow."""
    try:
        reader.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    except FAILURES as error:
        store_error = translate(error, "the write-ahead log")
        if isinstance(store_error, DiskFull):  # the file is incomplete, but the WAL has the rest
            raise store_error from error
        # a read-only handle cannot run a checkpoint
        logger.info("Verification could not run a checkpoint: %s", error)


def _check_pages(
    path: Path,
    findings: Findings,
    progress: StepReporter,
    checkpoint: Callable[[], None] = lambda: None,
) -> None:
    reported = 0

    def on_pages(done: int, _: int) -> None:
        nonlocal reported
        progress(done - reported)
        reported = done

    for number, message in pages.find_damaged(path, on_pages, LISTED_MAX, checkpoint):
        findings.add("page", f"page {number}", message)


def _check_identity(reader: Reader, identity: Mapping[str, int | str], findings: Findings) -> int:
    """Check the file's identity. Return the position before its first event, usually 0."""
    meta = dict(query_or_report(reader, findings, "meta"))
    expected = {"format": formats.format_of(reader.connection), **identity} if meta else {}
    for key, value in expected.items():
        if meta.get(key) != value:
            message = f"its {key} is {meta.get(key)!r}, and must be {value!r}"
            findings.add("identity", "table meta", message, IDENTITY)
    start_position = meta.get("begins", 0)
    return start_position if type(start_position) is int else 0


def _count_removals(reader: Reader) -> object:
    """Return the counter that each redaction increments, or None if `meta` is unreadable."""
    try:
        return dict(reader.all("meta")).get(FORGOTTEN)
    except FAILURES:
        return None


def _check_counters(
    reader: Reader,
    start: State,
    end: State,
    events: EventCheck,
    streams: int,
    removals: object,
    findings: Findings,
) -> None:
    """Compare the counted events, bytes and streams with the counters in the state.

    If a scavenge ran meanwhile, the event count may be lower by the reclaimed events, and bytes are
    not compared. A redaction also changes the bytes.
    """
    size = events.bytes + sum(
        array_header_bytes(length) * count
        for length, count in reader.all("verify_gone_sizes", start.position)
    )
    reclaimed = start.events + end.position - start.position - end.events
    is_resized = reclaimed or removals != _count_removals(reader)
    for name, counted, recorded, tolerance in (
        ("events", events.events, start.events, reclaimed),
        ("bytes", start.bytes if is_resized else size, start.bytes, 0),
        ("streams", streams, start.streams, 0),
    ):
        if not recorded - tolerance <= counted <= recorded:
            message = f"the state counts {recorded:,} {name}, but there are {counted:,}"
            findings.add("counters", f"counter of {name}", message, COUNTERS)
