"""Reads the state of a store that may be damaged."""

import msgspec

from pyesdb.engine.machine.state import State, decode_state, load_last_state
from pyesdb.engine.sqlite.errors import FAILURES
from pyesdb.engine.sqlite.statements import Row
from pyesdb.engine.store.checking.problems import Findings
from pyesdb.engine.store.reader import Reader


def query_or_report(reader: Reader, findings: Findings, name: str) -> list[Row]:
    """Run a store-wide query. On a read error, record a problem and return no rows."""
    try:
        return reader.all(name)
    except FAILURES as error:
        findings.is_unreadable = True
        message = f"the store's counters ({name}) cannot be read ({error})"
        findings.add("unreadable", "", message)
        return []


def last_state(reader: Reader, findings: Findings) -> State:
    """Return the newest state. An unreadable state is reported as a problem."""

    def decode(value: bytes) -> State:
        try:
            return decode_state(value)
        except msgspec.MsgspecError as error:
            findings.add("state", "the last state", f"it cannot be read: {error}")
            return State()

    return load_last_state(lambda name: query_or_report(reader, findings, name), decode)


def check_head(reader: Reader, state: State, findings: Findings) -> int:
    """Compare the last state with the head that readers see. Return the higher position."""
    if any(
        _to_position(value) != stored
        for value, stored in query_or_report(reader, findings, "state_row")
    ):
        findings.add("head", "table state", "its head differs from the one in its value")
    ((head,),) = query_or_report(reader, findings, "head") or [(state.position,)]
    if head != state.position:
        message = f"the last position is {head}, but the last entry has {state.position}"
        findings.add("head", "the last state", message)
    return max(head, state.position)


def _to_position(value: bytes) -> int:
    try:
        return decode_state(value).position
    except msgspec.MsgspecError:
        return -1
