"""Repeats later erasures in a draft, or withdraws them, as one entry. Then it rewrites the file.

Invariants:
- The draft also gets the records that match nothing in it, so the newest store of an id has the
  records of all earlier ones.
- A withdrawal is a newer record. Otherwise the next restore would find the old one elsewhere.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import cast

import msgspec

from pyesdb.engine.machine import Tx, control, erasures, forgetting, scavenge, streams
from pyesdb.engine.machine.apply import extend_chain
from pyesdb.engine.machine.erasures import EVENT, PERSON, PERSON_STREAM, STREAM, Erasure
from pyesdb.engine.machine.redaction import redact_events
from pyesdb.engine.machine.state import ACTIVE, DELETED, TOMBSTONED
from pyesdb.engine.sqlite import backup, cipher, files
from pyesdb.engine.store import leftovers
from pyesdb.engine.store.reader import Reader, open_file
from pyesdb.model import people
from pyesdb.model.calls.outcomes import Refused, error_of
from pyesdb.model.commands import RaiseMachine, RedactEvents, digest_of
from pyesdb.model.continuous_backup import ErasureCounts, Undo
from pyesdb.model.erasures import ANY_TYPE, ERASURES_SINCE, PersonRecord, digest_name
from pyesdb.model.error_text import named
from pyesdb.model.errors import ConflictError, RequestError
from pyesdb.model.formats.encoding import payload_key
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.redaction import Replacements, redact
from pyesdb.model.value_search import find_long_values, has_word, to_searchable
from pyesdb.runtime.telemetry.clock import now_us

Records = dict[tuple[int, int, int], Erasure]
_STEP_EVENTS = 1000


class Erasures(msgspec.Struct):
    """The records of some stores. The times are in microseconds."""

    records: list[Erasure] = []
    known: int = 0
    """The time up to which the records are complete."""
    needed: int = 0
    """The time of the last erasure that is known to have happened."""
    removed: set[tuple[int, int, int, int]] = set()
    """The key and the `reach` of each stream's record whose events have left the file."""

    def list_unremoved(self) -> list[Erasure]:
        """Return the records of the streams whose erased events wait for a scavenge."""
        return [
            record for record in self.records if record.last >= 0 and not self.has_removed(record)
        ]

    def has_removed(self, record: Erasure) -> bool:
        """Whether the events of a stream's record have left the file."""
        return (*record.key, record.reach) in self.removed

    def add(self, other: Erasures) -> None:
        """Add the records of a later store."""
        self.records += other.records
        self.removed |= other.removed
        self.known = max(self.known, other.known)
        self.needed = max(self.needed, other.needed)


def read_erasures(reader: Reader, after: int = 0) -> Erasures:
    """Read the records of a store that are later than a time."""
    with reader.transaction():
        known = erasures.read_last_time(reader.all)
        if not known:
            return Erasures()
        records = [Erasure(*row) for row in reader.all("erasures_after", after)]
        unremoved = set(reader.all("unremoved_erasures", after))
    removed = {
        (*record.key, record.reach)
        for record in records
        if record.last >= 0 and record.key not in unremoved
    }
    return Erasures(records, known, removed=removed)


def read_file(path: Path, keys: cipher.Keys) -> Erasures:
    """Read all records of a file that is not in use."""
    with open_file(path, keys) as reader:
        return read_erasures(reader)


def _find_newest(records: Iterable[Erasure]) -> Records:
    """The later store wins a tie, because it may have blanked a record's values."""
    return {record.key: record for record in sorted(records, key=lambda record: record.time)}


def find_missing(own: Erasures, later: Erasures) -> Records:
    """Return the newest record of each key, unless a store has it or a newer one."""
    times = {record.key: record.time for record in own.records}
    newest = _find_newest(later.records)
    return {key: record for key, record in newest.items() if record.time > times.get(key, -1)}


def find_unfinished(own: Erasures, later: Erasures) -> list[Erasure]:
    """Return a store's records whose events only a later store has removed."""
    return list(filter(later.has_removed, own.list_unremoved()))


def repeat(path: Path, keys: cipher.Keys, later: Erasures, *, undo: Undo = False) -> ErasureCounts:
    """Apply or withdraw the records that a draft lacks. Raises ConflictError or RequestError."""
    own = read_file(path, keys)
    missing = find_missing(own, later)
    unfinished = find_unfinished(own, later)
    known = max(later.known, later.needed)
    if not (missing or unfinished or known > own.known):
        return ErasureCounts()
    with files.edit_staging(path, keys) as connection:
        connection.execute("BEGIN IMMEDIATE")
        tx = Tx(connection)
        tx.begin(tx.state.seq + 1, now_us())
        control.raise_machine(tx, RaiseMachine(b"", b"", 0, ERASURES_SINCE))
        missing |= _find_people(tx, missing)
        undone = _select_undone(tx, missing, undo)
        repeated = [record for key, record in missing.items() if key not in undone]
        changes = [*unfinished, *_select_new(tx, repeated)]
        counts = ErasureCounts(_count(changes), _count(_select_new(tx, undone.values())))
        tx.set_meta(erasures.RECORDED_AT, max(known, own.known))  # first, for `mark_types`
        for record in unfinished:
            _remove_events(tx, record)
        _apply(tx, repeated)
        if changes:
            _erase_names(tx)
        erasures.write(tx, [erasures.find(tx, key) for key in undone])
        if undone or later.needed > max(later.known, own.known):
            erasures.mark_types(tx, [ANY_TYPE], is_archived=False)  # rows may lack what returns
        _check_returned(tx, undo)
        parts = [digest_of(list(missing.values()))]
        tx.state.chain = extend_chain(tx.state.chain, tx.state.seq, tx.now, parts)
        tx.finish()
        connection.execute("COMMIT")
        if changes:
            backup.compact(connection, path, encrypted=cipher.read_check(path) is not None)
    backup.enable_wal(path, keys)
    return counts


def _select_undone(tx: Tx, missing: Records, undo: Undo) -> Records:
    """A stream's name undoes neither its redactions nor `erase_person`."""
    if isinstance(undo, bool):
        return missing if undo else {}
    tx.load_streams(undo)
    ids = {stream.id for name in undo if (stream := tx.stream(name))}
    return {
        key: record
        for key, record in missing.items()
        if record.kind == STREAM and record.number in ids and _find_name(tx, record)
    }


def _check_returned(tx: Tx, undo: Undo) -> None:
    for name in () if isinstance(undo, bool) else undo:
        stream = tx.stream(name)
        if stream is None or stream.last <= erasures.last_erased_version(tx, stream.id):
            raise RequestError(
                f"Stream {name!r} would not return: the backup has no events of it, or it belongs "
                "to an erased person. Nothing was changed. Check the name and the time."
            )


def _find_name(tx: Tx, record: Erasure) -> str | None:
    """Return the stored name of a record's stream, if the draft has it."""
    rows = tx.all("stream_with_key", record.number, record.created)
    return rows[0][0] if rows else None


def _is_new(tx: Tx, record: Erasure) -> bool:
    """Whether a record erases something that the draft has, and that it has not erased yet."""
    own = erasures.find(tx, record.key)
    if (record.last, record.content) in ((-1, b""), (own.last, own.content)):
        return False
    if record.kind == EVENT:
        return bool(tx.all("event_with_key", record.number, record.created))
    return record.kind != PERSON and _find_name(tx, record) is not None


def _select_new(tx: Tx, records: Iterable[Erasure]) -> list[Erasure]:
    return [record for record in records if _is_new(tx, record)]


def _count(records: list[Erasure]) -> int:
    """Count events and streams. A stream may have records of both kinds."""
    return len({(record.kind == EVENT, record.number) for record in records})


# -- people


def _find_people(tx: Tx, missing: Records) -> Records:
    """Build records for erased people's streams and events. A set-back may have hidden them."""
    persons = [
        (record.time, msgspec.msgpack.decode(record.content, type=PersonRecord))
        for record in sorted(missing.values(), key=lambda record: record.time)
        if record.kind == PERSON and record.content
    ]
    records: Records = {}
    for new in *_find_streams(tx, persons), *_find_events(tx, persons):
        old = missing.get(new.key) or erasures.find(tx, new.key)
        if old.time >= new.time:  # this record includes the person's erasure, or withdraws it
            continue
        old = records.get(new.key, old)
        if new.kind == EVENT:
            records[new.key] = old.with_replacements(new.replacements)._replace(
                time=max(old.time, new.time)
            )
        elif new.last > old.reach or not _is_new(tx, old):  # or else `old` erases all its events
            records[new.key] = old._replace(time=new.time, last=new.last).reaching(old.reach)
    return records


def _find_streams(tx: Tx, persons: list[tuple[int, PersonRecord]]) -> Iterator[Erasure]:
    times = {digest: time for time, person in persons for digest in person.streams}
    for id_, created, name in tx.all("stream_keys") if times else ():
        if time := times.get(digest_name(name)):
            tx.load_streams([name])
            yield Erasure(PERSON_STREAM, id_, created, time, tx.streams[name].last)


def _find_events(tx: Tx, persons: list[tuple[int, PersonRecord]]) -> Iterator[Erasure]:
    """Read the events once for each declaration, however many people were erased."""
    rules = defaultdict[tuple[str, str, int], dict[bytes, list[tuple[int, Replacements]]]](dict)
    for time, person in persons:
        for rule in person.rules:
            by_person = rules[rule.type, rule.path, rule.version]
            by_person.setdefault(person.person, []).append((time, rule.replacements))
    for (type_, path, version), by_person in rules.items():
        position = 0
        while rows := tx.all("contents_of_type", type_, position):
            for position, created, data, metadata in rows:
                matches = by_person.get(digest_name(people.read_id(people.decode(data), path)), [])
                if matches and version and people.read_version(metadata) != payload_key(version):
                    continue
                for time, replacements in matches:
                    yield Erasure(EVENT, position, created, time).with_replacements(replacements)


# -- the changes


def _apply(tx: Tx, records: list[Erasure]) -> None:
    """Deletions come first, as they drop snapshots. Removals come last, as they blank records."""
    new = {record.key: record for record in _select_new(tx, records)}
    deleted = [_delete_stream(tx, record) for record in new.values() if record.kind != EVENT]
    _redact(tx, [record for record in new.values() if record.kind == EVENT])
    for record in records:
        if record.kind == EVENT or record.key not in new:
            tx.run("set_erasure", *record)
    for record in deleted:
        _remove_events(tx, record)


def _delete_stream(tx: Tx, record: Erasure) -> Erasure:
    """Delete a whole stream, unless it has had that deletion. Return the record for the draft."""
    name = _find_name(tx, record) or ""
    tx.load_streams([name])
    stream = tx.streams[name]
    tx.flush()
    _, _, last_deleted = tx.all("last_deleted", stream.id)[0]
    if record.is_tombstone:
        streams.hide_all(tx, name, stream, TOMBSTONED)
    elif last_deleted >= record.reach:
        return record._replace(last=record.reach, content=b"")
    elif stream.state == ACTIVE:
        streams.hide_all(tx, name, stream, DELETED)
    return record._replace(last=stream.last).reaching(record.reach)


def _remove_events(tx: Tx, record: Erasure) -> None:
    """Remove a stream's erased events. Consumers of the restored store must not get them."""
    name = _find_name(tx, record) or ""
    tx.flush()
    erasures.count_removed_as_erased(tx, record)
    tx.run("set_erasure", *record)
    scavenge.cancel_deliveries(tx, record.number, record.last)
    scavenge.remove_up_to(tx, name, record.last)


def _redact(tx: Tx, records: list[Erasure]) -> None:
    """Replace one path at a time, because a later path may be inside an earlier value."""
    groups = defaultdict[bytes, list[Erasure]](list)
    for record in sorted(records):
        groups[record.content].append(record)
    for group in groups.values():
        kept = tuple({(_check_snapshots(tx, record), POSITION_MAX) for record in group})
        for path, value in group[0].replacements.items():
            positions = [record.number for record in group]
            while step := tuple(positions[:_STEP_EVENTS]):
                outcome = redact_events(tx, RedactEvents(b"", b"", 0, step, {path: value}, kept))
                if isinstance(outcome, Refused):
                    raise error_of(outcome)
                _, _, last_position = outcome.value
                del positions[: sum(position <= last_position for position in step)]


def _check_snapshots(tx: Tx, record: Erasure) -> int:
    """Refuse an old value in a snapshot that cannot be rebuilt. Return the stream's id."""
    stream, version, data, metadata = tx.all("event_with_key", record.number, record.created)[0]
    for *key, is_only_state in tx.all("snapshots_from", stream, version):
        if not is_only_state:
            continue
        _, state, state_metadata, _ = tx.all("snapshot", *key)[0]
        text = to_searchable(state) + "\n" + to_searchable(state_metadata)
        results = [redact(data, metadata, dict([pair])) for pair in record.replacements.items()]
        old = [value for result in results if result for _, value in result.old_values]
        if any(has_word(text, word) for value in old for word in find_long_values(value)):
            raise ConflictError(
                f"The event at position {record.number:,} was redacted later. A snapshot has its "
                "old value, and is the stream's only state. Nothing was changed. Use another "
                "time, or pass " + named("undo_erasures", "undo_erasures") + " and erase again."
            )
    return stream


def _erase_names(tx: Tx) -> None:
    """Erase the unused names and recorded texts, as a scavenge does."""
    reader = cast("Reader", tx)
    command, ids = leftovers.plan_name_erasure(reader, (0, 0, 0))
    while command is not None:
        forgetting.forget(tx, command)
        command, ids = leftovers.plan_name_erasure(reader, ids)
    after: leftovers.Key | None = b"", b""
    while after is not None:
        command, after = leftovers.plan_text_erasure(reader, after, gone_only=False)
        if command is not None:
            forgetting.forget(tx, command)
