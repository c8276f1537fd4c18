"""Repairs a store's file after another SQLite program has written to it.

Such a program writes pages without checksums (`sqlite.other_programs`), and the file then looks
damaged. So a reader or writer that finds damage tries this repair first. The pages get checksums
only if their content is proven intact: by the digests of their events, by SQLite's
`integrity_check`, which compares tables with indexes, and by the checks of `verify`.

Old snapshots, recorded outcomes and settings have no digest, so they can only be checked for
plausibility. Two rules compensate for that. First, a page counts as damaged if one changed byte
explains its wrong checksum. Second, at least one page must have intact content and a stale
checksum, because only another program produces such a page.

A program may also write only to its own tables, as a backup tool does with a counter. If the
checksums show that the store's tables are unchanged, those two rules are not needed.

Invariants:
- Damaged content never gets a valid checksum.
- No content is changed.
"""

import os
import threading
from contextlib import closing, suppress
from pathlib import Path

from pyesdb.engine.sqlite import files, other_programs, wal_tail
from pyesdb.engine.sqlite.errors import PageVerdict, map_errors
from pyesdb.engine.sqlite.other_programs import Mismatch
from pyesdb.engine.store.checking.events import EventCheck
from pyesdb.engine.store.checking.problems import Findings
from pyesdb.engine.store.checking.state import check_head, last_state
from pyesdb.engine.store.checking.tables import TableCheck
from pyesdb.engine.store.reader import Reader
from pyesdb.model.commands import RecordSnapshot, with_digest
from pyesdb.model.error_text import named
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.platform.forks import on_fork
from pyesdb.runtime.telemetry.log import store_logger as logger

Stamp = tuple[int, ...]

_PROVABLE = ("event", "event_by_stream", "event_by_type", "event_recent", "state")
"""Tables and indexes that every entry writes to, and whose content can be proven."""
_NEVER_UPDATED = ("command", "snapshot", "mark")
"""Tables whose rows are only inserted and deleted, so a write never changes just one byte."""

_locks: dict[Path, threading.Lock] = {}
"""One lock per file, so that one thread examines the file while other threads wait."""
_outcomes: dict[Path, tuple[Stamp, PageVerdict]] = {}
"""The last result for each file, valid while the file's stamp is the same."""
on_fork(after_in_child=_locks.clear)


def try_repair(path: Path, *, read_only: bool = False) -> PageVerdict:
    """Repair a file if possible. Any result except DAMAGED means that all checksums are valid.

    Raises Unavailable if the file may be repairable, but was opened read-only.
    """
    with _locks.setdefault(path, threading.Lock()):
        try:
            stamp_before = _file_stamp(path)
            cached = _outcomes.get(path)
            if cached is not None and cached[0] == stamp_before:
                return cached[1]
            result = _repair(path, read_only=read_only)
            stamp_after = _file_stamp(path)
            if result is PageVerdict.REPAIRED or stamp_after == stamp_before:  # else it is outdated
                _outcomes[path] = stamp_after, result
        except FileNotFoundError:
            return PageVerdict.DAMAGED
        except Unavailable:
            raise
        except (PyesdbError, OSError) as error:
            logger.warning("%s cannot be repaired: %s", path, error)
            return PageVerdict.DAMAGED
        return result


def _file_stamp(path: Path) -> Stamp:
    stat = os.stat(path)
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns


def _exclude_pages_in_wal(path: Path, mismatches: dict[int, Mismatch]) -> dict[int, Mismatch]:
    """Drop the mismatches of pages that SQLite reads from the WAL.

    A power cut during a checkpoint leaves torn pages in the file. These pages are intact in the
    WAL, and the next checkpoint writes them again.
    """
    if not mismatches:
        return mismatches
    with closing(files.open_without_checkpoint(path, checked=False)) as connection:
        wal_pages = wal_tail.find_pages_in_wal(connection, path)
    return {number: page for number, page in mismatches.items() if number not in wal_pages}


def _are_foreign_pages(path: Path, mismatches: dict[int, Mismatch], *, read_only: bool) -> bool:
    """Whether all of these pages belong to tables or indexes of another program."""
    open_file = files.open_without_wal if read_only else files.open_without_checkpoint
    with suppress(PyesdbError), map_errors(path), closing(open_file(path, checked=False)) as file:
        return other_programs.find_foreign_pages(file).issuperset(mismatches)
    return False


def _repair(path: Path, *, read_only: bool) -> PageVerdict:
    mismatches = other_programs.find_mismatches(path)
    if not mismatches:
        return PageVerdict.FIT
    is_bit_rot = all(page.is_single_byte_error() for page in mismatches.values())
    if is_bit_rot and not _are_foreign_pages(path, mismatches, read_only=read_only):
        return PageVerdict.DAMAGED
    if not other_programs.has_checksums(path):
        return PageVerdict.DAMAGED
    if read_only:
        raise Unavailable(
            f"{path} has pages without valid checksums, which another SQLite program or a power "
            "cut can cause. To repair them, "
            + named("open_writable", "open the database once without read_only=True")
            + "."
        )
    mismatches = _exclude_pages_in_wal(path, mismatches)
    if not mismatches:
        return PageVerdict.FIT
    problem, evidence = _verify_mismatches(path, mismatches)
    if problem:
        logger.error("%s has pages that do not match their checksums: %s", path, problem)
        return PageVerdict.DAMAGED
    # Repair the evidence page last, so that an interrupted repair can be completed.
    evidence_page = {evidence: mismatches.pop(evidence)}
    other_programs.write_checksums(path, mismatches)
    other_programs.write_checksums(path, evidence_page)
    logger.warning(
        "%s: another SQLite program wrote %d pages without their checksums. The data was verified "
        "as intact, and the checksums were written. To avoid this, open the file of a store "
        "read-only (file:...?mode=ro).",
        path,
        len(mismatches) + len(evidence_page),
    )
    return (
        PageVerdict.DAMAGED
        if _exclude_pages_in_wal(path, other_programs.find_mismatches(path))
        else PageVerdict.REPAIRED
    )


def _verify_mismatches(path: Path, mismatches: dict[int, Mismatch]) -> tuple[str, int]:
    """Return why these pages cannot be proven intact, or "" if they can.

    Also returns the number of a page that proves that another program wrote to the file.
    """
    with (
        closing(files.open_without_checkpoint(path, checked=False)) as connection,
        map_errors(path),
    ):
        if not other_programs.has_store_schema(connection):
            return "its tables differ from the tables of a store", 0
        for (message,) in connection.execute("PRAGMA integrity_check").fetchall():
            if message != "ok":
                return str(message), 0
        reader = Reader(path, read_only=False, connection=connection)
        wal_pages = wal_tail.find_pages_in_wal(connection, path)
        verifier = _PageVerifier(path, reader, mismatches, wal_pages)
        if evidence := verifier.find_foreign_page(other_programs.find_foreign_roots(connection)):
            return "", evidence
        return verifier.problem(), verifier.evidence


def _merge_ranges(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if merged and begin <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((begin, end))
    return merged


class _PageVerifier:
    """Compares the content of pages with the digests and rows that were recorded with it."""

    def __init__(
        self, path: Path, reader: Reader, mismatches: dict[int, Mismatch], wal_pages: set[int]
    ) -> None:
        self._path = path
        self._reader = reader
        self._mismatches = mismatches
        self._pages_in_wal = wal_pages
        self._findings = Findings(path)
        self._owners, self._leaves = self._find_owners()
        provable = (number for number, owner in self._owners.items() if owner in _PROVABLE)
        self.evidence = next((n for n in provable if not mismatches[n].is_single_byte_error()), 0)

    def find_foreign_page(self, roots: dict[str, int]) -> int:
        """Return a page that another program wrote, or 0 if the store's data may have changed.

        The caller has checked the schema, and the pages without an owner, such as the free list.
        """
        path, owners = self._path, self._owners
        foreign_pages = [number for number, owner in owners.items() if owner in roots]
        if 1 not in self._mismatches:  # a change of the schema would have changed the header
            return foreign_pages[0] if foreign_pages and len(foreign_pages) == len(owners) else 0
        # a dropped table leaves a trace only in the header
        if not (foreign_pages or other_programs.has_header_of_other_sqlite(path)):
            return 0
        for number, owner in owners.items():
            is_ours = owner not in roots and owner != "sqlite_schema"
            if is_ours and not other_programs.has_only_new_pointers(path, number, roots.values()):
                return 0
        return 1

    def problem(self) -> str:
        """Return the first reason why the pages are not provably intact, or ""."""
        for number, owner in self._owners.items():
            if owner in _NEVER_UPDATED and self._mismatches[number].is_single_byte_error():
                return f"a byte of page {number} changed, in table {owner}"
        if not self.evidence:
            return "nothing proves that another program wrote them"
        with self._reader.transaction():
            state = last_state(self._reader, self._findings)
            until = check_head(self._reader, state, self._findings)
            (totals,) = self._reader.all("repair_totals")
            (ids,) = self._reader.all("dictionary_ids")
        if totals != (state.events, state.streams):
            return f"the last state counts {state.events} events and {state.streams} streams"
        for begin, end in self._find_position_ranges(until):
            EventCheck(self._reader, self._findings, end, state.clock, begin).run(lambda _: None)
        tables = TableCheck(self._reader, self._findings, lambda _: None, until)
        for table, check in (
            ("stream", lambda: tables.check_streams(ids[0], state.clock)),
            ("pruned", tables.check_pruned),
            ("mark", lambda: tables.check_marks({}, state.seq)),
            ("snapshot", tables.check_snapshots),
            ("snapshot", self._check_snapshots),
            ("subscription", tables.check_subscriptions),
            ("delivery", tables.check_subscriptions),
            ("command", tables.check_commands),
            ("event", tables.check_commands),
            ("event_key", tables.check_event_keys),
            ("effect", tables.check_effects),
            ("event_tag", tables.check_tags),
            ("recent_tag", tables.check_tags),
            ("event_payload", tables.check_payloads),
        ):
            prefixes = f"{table}_", f"sqlite_autoindex_{table}_"
            if any(name == table or name.startswith(prefixes) for name in self._owners.values()):
                check()
        problems = self._findings.problems()
        return f"{problems[0].where}: {problems[0].what}" if problems else ""

    def _find_owners(self) -> tuple[dict[int, str], list[int]]:
        """Return each page's table or index, and the leaf pages whose events must be verified."""
        owners: dict[int, str] = {}
        numbers: dict[str, int] = {}
        leaf_paths: set[str] = set()
        for name, tree_path, number in self._reader.all("repair_pages"):
            if name == "event":
                numbers[tree_path] = number
            if number in self._mismatches:
                owners[number] = name
                if name == "event":  # "/000/1c2/" is a leaf, "/000/1c2/004+000000" an overflow
                    leaf_paths.add(tree_path[: tree_path.rindex("/") + 1])
        return owners, [numbers[tree_path] for tree_path in leaf_paths]

    def _find_position_ranges(self, until: int) -> list[tuple[int, int]]:
        """Return the position ranges (exclusive, inclusive] of the appends on these pages."""
        # if one of these pages is in the WAL, its version in the file lacks the newest rows
        if not self._pages_in_wal.isdisjoint(self._leaves):
            return [(self._start_position(), until)]
        ranges: list[tuple[int, int]] = []
        for first, last in sorted(other_programs.read_rowid_ranges(self._path, self._leaves)):
            begin = self._reader.all("repair_begin", first)
            end = self._reader.all("repair_end", last)
            ((begins,),) = begin or [(self._start_position(),)]
            ranges.append((begins, end[0][0] if end else until))
        return _merge_ranges(ranges)

    def _start_position(self) -> int:
        """Return the position that precedes the store's first event."""
        position = dict(self._reader.all("meta")).get("begins", 0)
        return position if isinstance(position, int) else 0

    def _check_snapshots(self) -> None:
        """Compare each snapshot with the digest of its command, if that is still recorded."""
        digests_by_time: dict[int, set[bytes]] = {}
        for time, digest in self._reader.all("repair_recorded"):
            digests_by_time.setdefault(time, set()).add(digest)
        for *content, created in self._reader.all("repair_snapshots"):
            digests = digests_by_time.get(created)
            if digests and with_digest(RecordSnapshot, b"", *content).digest not in digests:
                place = f"snapshot of {content[1]!r} by {content[0]!r} at version {content[2]}"
                self._findings.add("snapshot", place, "it is not what was recorded")
