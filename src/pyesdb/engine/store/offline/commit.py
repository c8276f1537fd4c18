"""Commits entries into a staging file, or into the file of a store that is being moved.

Invariant: no other process has the file open. The caller holds the store's lock file, or the file
is not at the store's path.
"""

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from pyesdb.engine.log.periods import End
from pyesdb.engine.machine import Tx
from pyesdb.engine.machine.apply import extend_chain
from pyesdb.engine.machine.control import raise_machine
from pyesdb.engine.machine.state import FLOOR, State, decode_state, load_last_state
from pyesdb.engine.machine.tick_counts import SKIPS_POSITIONS_SINCE, count_removed
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys, read_owner
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.damage import try_repair
from pyesdb.engine.store.reader import open_file
from pyesdb.engine.store.reading.progress import read_used_position
from pyesdb.engine.store.writing.applier import Applier, Control
from pyesdb.engine.store.writing.journal import JournalSwitch
from pyesdb.engine.store.writing.known_state import parse_last_close
from pyesdb.model.commands import Adopt, Command, RaiseMachine, catalog_command, digest_of
from pyesdb.model.errors import Corrupt, PyesdbError


def commit_into(
    path: Path,
    commands: list[Command],
    keys: Keys | None,
    *,
    durability: str = "fsync",
    journals: JournalSwitch | None = None,
) -> None:
    """Durably commit an entry to a closed file whose WAL was written with `durability`."""
    with closing(Applier(path, "fsync", keys=keys)) as applier:
        applier.file.is_synced = durability == "fsync"
        applier.journals = journals or JournalSwitch()
        applier.commit(commands)


def begin_after(connection: files.FileConnection, position: int, now: int) -> None:
    """Start the positions of an empty staging file after `position`, at the time `now` (us)."""
    connection.execute("BEGIN IMMEDIATE").fetchall()
    tx = Tx(connection)
    tx.begin(tx.state.seq + 1, now)
    tx.state.position = position
    tx.set_meta("begins", position)  # tells `verify` that no earlier events are missing
    tx.state.chain = extend_chain(tx.state.chain, tx.state.seq, tx.now, [digest_of(position)])
    tx.finish()
    connection.execute("COMMIT").fetchall()


def continue_after(path: Path, keys: Keys | None, floor: int, machine: int) -> None:
    """Let a staging file's next event follow `floor`, if the database's `machine` version can.

    Readers that have saved a position up to it would otherwise miss new events. Idempotent.
    """
    with open_file(path, keys) as reader:
        if floor <= read_used_position(reader) or machine < SKIPS_POSITIONS_SINCE:
            return
    with files.edit_staging(path, keys) as connection:
        connection.execute("BEGIN IMMEDIATE").fetchall()
        tx = Tx(connection)
        tx.begin(tx.state.seq + 1, tx.state.clock)
        # An earlier release would ignore the floor, so it must not open the file.
        raise_machine(tx, RaiseMachine(b"", b"", 0, SKIPS_POSITIONS_SINCE))
        tx.set_meta(FLOOR, floor)
        tx.state.chain = extend_chain(tx.state.chain, tx.state.seq, tx.now, [digest_of(floor)])
        tx.finish()
        connection.execute("COMMIT").fetchall()


def adopt(
    path: Path, identity: Mapping[str, int | str], control: Control, keys: Keys | None = None
) -> None:
    """Durably write a store's identity and settings into a staging file. Idempotent.

    The change is a log entry, so no state of the copy equals any state of its source. It also
    unseals the file, which is sealed if its source was being removed.
    """
    store_key = identity.get("database"), identity["incarnation"]
    command = catalog_command(Adopt, store_key, 0, dict(identity), *control)
    commit_into(path, [command], keys)


def last_entry(path: Path, keys: Keys | None) -> int:
    """Read the last entry number from a closed file."""
    return last_state(path, keys).seq


def last_state(path: Path, keys: Keys | None) -> State:
    """Read the latest machine state from a closed file."""
    with open_file(path, keys) as reader:
        return load_last_state(reader.all)


def has_removed_events(path: Path, keys: Keys | None) -> bool:
    """Whether a scavenge has removed events from a closed file. Ticks do not count."""
    with open_file(path, keys) as reader:
        return count_removed(reader.all, load_last_state(reader.all)) > 0


def is_sealed(path: Path, keys: Keys | None) -> bool:
    """Whether a closed file has its store's seal, after which no event changes."""
    return bool(_read_identity(path, keys).get("sealed"))


def read_last_close(path: Path) -> End:
    """Read the last `Close` from a replica whose file is not open."""
    return parse_last_close(_read_identity(path, None))


def has_other_history(path: Path, other: Path, keys: Keys | None) -> bool:
    """Whether `other`, a file of the same store, has diverged from the events in `path`.

    False if that is unknown: the file is damaged, the events were removed, or `other` is older.
    """
    try:
        with open_file(path, keys) as reader:
            rows = reader.all("recent_states", -1, 1)
        if not rows:
            return False
        last = decode_state(rows[0][0])
        with open_file(other, keys) as reader:
            newest = load_last_state(reader.all)
            if newest.seq < last.seq:
                return False
            states = [decode_state(row[0]) for row in reader.all("state_at", last.position)]
            return newest.position < last.position or any(s.chain != last.chain for s in states)
    except PyesdbError:
        return False


def _read_identity(path: Path, keys: Keys | None) -> dict[str, int | str]:
    with closing(files.open_reader(path, keys=keys)) as reader, map_errors(path):
        return files.read_identity(reader)


def _read_identity_or_repair(path: Path, keys: Keys | None) -> dict[str, int | str]:
    try:
        return _read_identity(path, keys)
    except Corrupt:
        if not try_repair(path):
            raise
    return _read_identity(path, keys)


def incarnation_of(path: Path, keys: Keys | None = None, database: str | None = None) -> int | None:
    """Read a store file's incarnation; None if it is unreadable or from another database.

    An encrypted replica is identified even without its key.
    """
    try:
        identity = _read_identity_or_repair(path, keys)
    except PyesdbError:
        owner = read_owner(path)
        return owner.incarnation if owner and database in (None, owner.database) else None
    incarnation = identity.get("incarnation")
    is_same_database = database in (None, identity.get("database"))
    return incarnation if is_same_database and isinstance(incarnation, int) else None
