"""The progress of a store: its last entry, its newest event, and the state after them."""

from pyesdb.engine.machine.state import FLOOR, State, decode_state, load_last_state
from pyesdb.engine.store.reader import Reader

_RECENT_STATES, _RECENT_EVENTS = 16, 1_000
_MARKS = 4


def head(reader: Reader) -> int:
    """Return the store's last position."""
    return reader.all("head")[0][0]


def read_used_position(reader: Reader) -> int:
    """Return the last position that the store, or a store that it has replaced, has used."""
    floors = reader.all("meta_value", FLOOR)
    return floors[0][0] if floors else head(reader)


def state(reader: Reader) -> State:
    """Read the machine's state after the last entry. The caller must hold a transaction."""
    return load_last_state(reader.all)


def last_applied(reader: Reader) -> int:
    """Read the number of the last applied entry."""
    return read_last_state(reader).seq


def read_last_state(reader: Reader) -> State:
    """Like `state`, in a transaction of its own."""
    with reader.transaction():
        return state(reader)


def read_marks(reader: Reader) -> dict[int, bytes]:
    """Return the hash chains of some recent entries by entry number, for comparing replicas.

    Replicas of a busy store are rarely at the same entry. So the result has the newest entries with
    events, for replicas that are close together, and every 1000th entry, for replicas that lag.
    """
    with reader.transaction():
        newest = state(reader)
        recent = reader.all("recent_states", newest.position - _RECENT_EVENTS, _RECENT_STATES)
        chains = dict(reader.all("recent_marks", _MARKS))
    states = [newest, *(decode_state(row[0]) for row in recent)]
    return chains | {after.seq: after.chain for after in states}
