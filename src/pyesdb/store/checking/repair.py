"""Repairs a store's file after another SQLite program has written to it.

Such a program writes pages without checksums (`sqlite.other_programs`), and the file then looks
damaged. So a reader or writer that finds damage tries this repair first. The pages get checksums if
it is proven that they hold what was recorded: by the digests of their events, by SQLite's
`integrity_check`, which compares tables with indexes, and by the checks of `verify`.

Old snapshots, recorded outcomes and settings have no digest, so they can only be checked for
plausibility. Two rules make up for that. A page that one changed byte explains counts as damaged.
And nothing is repaired unless one page is proven although its checksum belongs to other content,
because only another program leaves such a page.

A program may also write only to its own tables, as a backup tool does with a counter. If the
checksums show that the store's tables are unchanged, those two rules have nothing to protect.

Invariants:
- Damaged content never gets a valid checksum.
- No content is changed.
"""

import os
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TypeVar

from pyesdb.model.commands import RecordSnapshot, with_digest
from pyesdb.model.errors import Corrupt, PyesdbError, Unavailable
from pyesdb.model.mutexes import new_lock
from pyesdb.sqlite import files, other_programs, tail
from pyesdb.sqlite.errors import typed_errors
from pyesdb.sqlite.other_programs import Misfit, Pages
from pyesdb.store.checking.events import EventCheck
from pyesdb.store.checking.problems import RESTORE, Findings
from pyesdb.store.checking.state import checked_head, last_state
from pyesdb.store.checking.tables import TableCheck
from pyesdb.store.reader import Reader
from pyesdb.telemetry.log import logger

T = TypeVar("T")
Stamp = tuple[int, ...]

_PROVEN = ("event", "event_by_stream", "event_by_type", "event_recent", "state")
"""Tables and indexes that every entry writes to, and whose content can be proven."""
_NEVER_UPDATED = ("command", "snapshot", "mark")
"""Tables whose rows are only inserted and deleted, so that no single byte of a page changes."""

_locks: dict[Path, threading.Lock] = {}
"""One thread examines a file; others wait for its result."""
_outcomes: dict[Path, tuple[Stamp, Pages]] = {}
"""The last result for each file, valid while its stamp is the same."""
os.register_at_fork(after_in_child=_locks.clear)


def repairing(path: Path, action: Callable[[], T]) -> T:
    """Run an action on a store's file; if that is damaged and can be repaired, run it again."""
    try:
        return action()
    except Corrupt:
        if not repaired(path):
            raise
    return action()


def repaired(path: Path, *, read_only: bool = False) -> Pages:
    """Repair a file if possible. A result other than 0 means that all checksums are valid now.

    Raises Unavailable if the file could be repaired, but may not be changed here.
    """
    with _locks.setdefault(path, new_lock()):
        try:
            before = _stamp(path)
            known = _outcomes.get(path)
            if known is not None and known[0] == before:
                return known[1]
            done = _repair(path, read_only=read_only)
            after = _stamp(path)
            if done is Pages.REPAIRED or after == before:  # else it was written meanwhile
                _outcomes[path] = after, done
        except FileNotFoundError:
            return Pages.DAMAGED
        except Unavailable:
            raise
        except (PyesdbError, OSError) as error:
            logger.warning("%s cannot be repaired: %s", path, error)
            return Pages.DAMAGED
        return done


def _stamp(path: Path) -> Stamp:
    found = os.stat(path)
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns


def _not_logged(path: Path, misfits: dict[int, Misfit]) -> dict[int, Misfit]:
    """The pages that SQLite does not read from the log.

    A power cut in a checkpoint leaves torn pages in the file. The log has them whole, and the next
    checkpoint writes them again.
    """
    if not misfits:
        return misfits
    with closing(files.open_without_checkpoint(path, checked=False)) as connection:
        logged = tail.pages_in_log(connection, path)
    return {number: page for number, page in misfits.items() if number not in logged}


def _are_added(path: Path, misfits: dict[int, Misfit], *, read_only: bool) -> bool:
    """Whether all of these pages belong to tables or indexes of another program."""
    open_file = files.open_without_log if read_only else files.open_without_checkpoint
    with suppress(PyesdbError), typed_errors(path), closing(open_file(path, checked=False)) as file:
        return other_programs.added_pages(file).issuperset(misfits)
    return False


def _repair(path: Path, *, read_only: bool) -> Pages:
    found = other_programs.misfits(path)
    if not found:
        return Pages.FIT
    is_bit_rot = all(page.byte_changed() for page in found.values())
    if is_bit_rot and not _are_added(path, found, read_only=read_only):
        return Pages.DAMAGED
    if not other_programs.has_checksums(path):
        return Pages.DAMAGED
    if read_only:
        raise Unavailable(
            f"{path} has pages without valid checksums, which another SQLite program or a power "
            "cut can cause. To repair them, open the database once without read_only=True."
        )
    found = _not_logged(path, found)
    if not found:
        return Pages.FIT
    doubt, evidence = _examine(path, found)
    if doubt:
        logger.error("%s has pages that do not match their checksums: %s", path, doubt)
        return Pages.DAMAGED
    # the evidence comes last, so that an interrupted repair can be completed
    last = {evidence: found.pop(evidence)}
    other_programs.fit(path, found)
    other_programs.fit(path, last)
    logger.warning(
        "%s: another SQLite program wrote %d pages without their checksums. The data was "
        "verified as intact, and the checksums were written. To avoid this, open the file of a "
        "store read-only (file:...?mode=ro), use the command line (pyesdb read), or open a backup",
        path,
        len(found) + len(last),
    )
    return Pages.DAMAGED if _not_logged(path, other_programs.misfits(path)) else Pages.REPAIRED


def _examine(path: Path, misfits: dict[int, Misfit]) -> tuple[str, int]:
    """Why these pages are not proven to hold what was recorded, or "".

    Also returns the number of a page that proves that another program wrote to the file.
    """
    with (
        closing(files.open_without_checkpoint(path, checked=False)) as connection,
        typed_errors(path),
    ):
        if not other_programs.same_schema(connection):
            return "its tables differ from the tables of a store", 0
        for (said,) in connection.execute("PRAGMA integrity_check").fetchall():
            if said != "ok":
                return str(said), 0
        reader = Reader(path, read_only=False, connection=connection)
        proof = _Proof(path, reader, misfits, tail.pages_in_log(connection, path))
        if evidence := proof.evidence_outside_store(other_programs.added_roots(connection)):
            return "", evidence
        return proof.problem(), proof.evidence


def _joined(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """The ranges, with overlapping ones joined."""
    found: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if found and begin <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((begin, end))
    return found


class _Proof:
    """Compares the content of pages with the digests and rows that were recorded with it."""

    def __init__(
        self, path: Path, reader: Reader, misfits: dict[int, Misfit], logged: set[int]
    ) -> None:
        self._path = path
        self._reader = reader
        self._misfits = misfits
        self._logged = logged
        self._found = Findings(path)
        self._owners, self._leaves = self._look_up()
        proven = (number for number, owner in self._owners.items() if owner in _PROVEN)
        self.evidence = next((n for n in proven if not misfits[n].byte_changed()), 0)

    def evidence_outside_store(self, added: dict[str, int]) -> int:
        """A page that another program wrote, if the store's own data is unchanged. Else 0.

        The caller has checked the schema, and the pages without an owner, such as the free list.
        """
        path, owners = self._path, self._owners
        theirs = [number for number, owner in owners.items() if owner in added]
        if 1 not in self._misfits:  # a change of the schema would have changed the header
            return theirs[0] if theirs and len(theirs) == len(owners) else 0
        # a dropped table leaves a trace only in the header
        if not (theirs or other_programs.has_header_of_other_sqlite(path)):
            return 0
        for number, owner in owners.items():
            is_ours = owner not in added and owner != "sqlite_schema"
            if is_ours and not other_programs.has_only_new_pointers(path, number, added.values()):
                return 0
        return 1

    def problem(self) -> str:
        """The first thing that contradicts the proof, or ""."""
        for number, owner in self._owners.items():
            if owner in _NEVER_UPDATED and self._misfits[number].byte_changed():
                return f"a byte of page {number} changed, in table {owner}"
        if not self.evidence:
            return "nothing proves that another program wrote them"
        with self._reader.transaction():
            state = last_state(self._reader, self._found)
            until = checked_head(self._reader, state, self._found)
            (totals,) = self._reader.all("repair_totals")
            (ids,) = self._reader.all("dictionary_ids")
        if totals != (state.events, state.streams):
            return f"the last state counts {state.events} events and {state.streams} streams"
        for begin, end in self._ranges(until):
            EventCheck(self._reader, self._found, end, state.clock, begin).run(lambda _: None)
        tables = TableCheck(self._reader, self._found, lambda _: None, until)
        for table, check in (
            ("stream", lambda: tables.streams(ids[0], state.clock)),
            ("pruned", tables.pruned),
            ("mark", lambda: tables.marks({}, state.seq)),
            ("snapshot", tables.snapshots),
            ("snapshot", self._snapshots),
            ("subscription", tables.subscriptions),
            ("delivery", tables.subscriptions),
            ("command", tables.commands),
            ("event", tables.commands),
            ("event_key", tables.event_keys),
            ("event_tag", tables.tags),
            ("recent_tag", tables.tags),
            ("event_payload", tables.payloads),
        ):
            own = f"{table}_", f"sqlite_autoindex_{table}_"
            if any(name == table or name.startswith(own) for name in self._owners.values()):
                check()
        problems = self._found.problems()
        return f"{problems[0].where}: {problems[0].what}" if problems else ""

    def _look_up(self) -> tuple[dict[int, str], list[int]]:
        """The table or index of each page, and the leaf pages whose events must be proven."""
        owners: dict[int, str] = {}
        numbers: dict[str, int] = {}
        places: set[str] = set()
        for name, place, number in self._reader.all("repair_pages"):
            if name == "event":
                numbers[place] = number
            if number in self._misfits:
                owners[number] = name
                if name == "event":  # "/000/1c2/" is a leaf, "/000/1c2/004+000000" what overflows
                    places.add(place[: place.rindex("/") + 1])
        return owners, [numbers[place] for place in places]

    def _ranges(self, until: int) -> list[tuple[int, int]]:
        """Ranges of positions, each (after, up to), of whole appends that cover these pages."""
        if not self._logged.isdisjoint(self._leaves):  # the file does not have their newest rows
            return [(self._begins(), until)]
        found: list[tuple[int, int]] = []
        for first, last in sorted(other_programs.rows_of(self._path, self._leaves)):
            begin = self._reader.all("repair_begin", first)
            end = self._reader.all("repair_end", last)
            ((begins,),) = begin or [(self._begins(),)]
            found.append((begins, end[0][0] if end else until))
        return _joined(found)

    def _begins(self) -> int:
        """The position after which the store begins."""
        found = dict(self._reader.all("meta")).get("begins", 0)
        return found if isinstance(found, int) else 0

    def _snapshots(self) -> None:
        """Compare snapshots with the recorded digests of their calls, as far as there are any."""
        recorded: dict[int, set[bytes]] = {}
        for time, digest in self._reader.all("repair_recorded"):
            recorded.setdefault(time, set()).add(digest)
        for *content, created in self._reader.all("repair_snapshots"):
            digests = recorded.get(created)
            if digests and with_digest(RecordSnapshot, b"", *content).digest not in digests:
                place = f"snapshot of {content[1]!r} by {content[0]!r} at version {content[2]}"
                self._found.add("snapshot", place, "it is not what was recorded", RESTORE)
