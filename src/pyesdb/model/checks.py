"""Validates simple arguments. Each check raises a RequestError that says what to pass instead."""

from datetime import UTC, datetime
from typing import TypeGuard
from uuid import UUID

from pyesdb.model.error_text import AN_INT, advice
from pyesdb.model.errors import RequestError
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.versions import Cursor

_POSITION_ARGUMENTS = {"after", "before", "as_of", "at_least"}
"""Arguments that take a position, for which users may pass a Cursor by mistake."""
UNIX_TIME_MIN, _UNIX_TIME_MAX = 1_200_000_000, 4_000_000_000
"""The seconds of the years 2008 to 2096. Round numbers such as 10**9 and 2**32 are outside."""
_NO_END = 2**31 - 1, 2**31
"""Programs pass these numbers for a read without an end."""


def check_int(value: object, what: str, *, least: int = 0, most: int | None = None) -> int:
    """Check that a value is an int between `least` and `most`. A bool is rejected."""
    if most is not None and (type(value) is not int or not least <= value <= most):
        raise RequestError(
            f"{what} must be " + AN_INT + f" from {least} to {most:,}, not {value!r:.60}."
        )
    if type(value) is not int or not least <= value < POSITION_MAX:
        is_cursor = what in _POSITION_ARGUMENTS and isinstance(value, Cursor)
        hint = ": pass its .position" if is_cursor else ""
        raise RequestError(
            f"{what} must be " + AN_INT + f" of at least {least}, not {value!r:.60}{hint}"
        )
    return value


def check_optional_int(value: object, what: str, *, least: int = 0) -> int | None:
    """Check that a value is None or an int >= `least`."""
    return None if value is None else check_int(value, what, least=least)


def is_like_date(as_of: object) -> TypeGuard[int]:
    """Whether a position that a user has typed may be meant as a year, or as a day: 20240305."""
    return isinstance(as_of, int) and (1970 <= as_of < 2100 or 1970_00_00 < as_of < 2100_00_00)


def check_not_date(position: int, head: int) -> None:
    """Refuse a position that `is_like_date`, unless the store has it."""
    if position > head:
        raise RequestError(
            f"{position} is a position here, but the store's last position is {head}. Nothing was "
            f"changed. Use a position that the store has, or a time: {position!s:.4}-01-01T00:00Z."
        )


def check_not_unix_time(position: int, head: int) -> None:
    """Refuse a position that looks like a Unix time in s, ms, us or ns, unless it fits the store.

    A position may be up to twice the head, because a replica may lag.
    """
    if position <= 2 * head or position in _NO_END:
        return
    for scale in 1, 10**3, 10**6, 10**9:
        if UNIX_TIME_MIN <= position // scale < _UNIX_TIME_MAX:
            time = datetime.fromtimestamp(position // scale, UTC)
            raise RequestError(
                f"{position} looks like a Unix time, but a number is a position here, and the "
                f"store's last position is {head}. Nothing was changed. Pass a position, or the "
                f"time {time:%Y-%m-%dT%H:%M:%SZ}" + advice(" as a datetime", "as_datetime") + "."
            )


def check_uuid(value: object, what: str) -> UUID:
    """Check that a value is a UUID."""
    if not isinstance(value, UUID):
        hint = " Convert a text with pyesdb.to_command_id()." if isinstance(value, str) else ""
        raise RequestError(f"{what} must be a uuid.UUID, not {value!r:.60}.{hint}")
    return value


def check_bool(value: object, what: str) -> bool:
    """Check that a value is a bool."""
    if not isinstance(value, bool):
        raise RequestError(f"{what} must be True or False, not {value!r:.60}.")
    return value


def check_optional_bool(value: object, what: str) -> bool | None:
    """Check that a value is a bool or None."""
    return None if value is None else check_bool(value, what)


def check_one_of(value: object, what: str, allowed: tuple[str, ...]) -> str:
    """Check that a value is one of the allowed strings."""
    if not isinstance(value, str) or value not in allowed:
        raise RequestError(
            f"{what} must be one of {', '.join(map(repr, allowed))}, not {value!r:.60}."
        )
    return value


def check_progress(value: object) -> None:
    """Check that a value is None or a progress callback, which receives (done, total)."""
    if value is not None and not callable(value):
        raise RequestError(
            f"on_progress must be callable, not {value!r:.60}: it is called with (done, total)."
        )
