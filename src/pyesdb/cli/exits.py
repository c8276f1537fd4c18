"""The table of exit codes that `pyesdb --help`, the docs page and the tests use.

A code stands for a family of errors, never for one error. Scripts distinguish the families by exit
code, and the errors of a family by `code` in the JSON on stderr.
"""

from dataclasses import dataclass

import pyesdb

OK = 0
FAILED = 1
USAGE = 2
INTERRUPTED = 130
CLOSED_PIPE = 141


@dataclass(frozen=True)
class Exit:
    """An exit code, its meaning, and the error family that maps to it, if any."""

    code: int
    meaning: str
    family: type[pyesdb.PyesdbError] | None = None


TABLE: tuple[Exit, ...] = (
    Exit(OK, "done"),
    Exit(
        FAILED,
        "a check or one of several stores failed, a system call failed, or a bug occurred "
        "(traceback)",
    ),
    Exit(
        USAGE,
        "the command or its input is invalid; nothing was stored unless the message says so",
        pyesdb.RequestError,
    ),
    Exit(3, "there is no such database, store or stream", pyesdb.NotFound),
    Exit(4, "the state is not what was expected: read and decide again", pyesdb.ConflictError),
    Exit(5, "not allowed", pyesdb.AccessDenied),
    Exit(
        6,
        "temporarily unavailable; nothing was stored; the same call may work later",
        pyesdb.Unavailable,
    ),
    Exit(7, "the write may have been stored: check before you repeat it", pyesdb.OutcomeUnknown),
    Exit(8, "a resource that the command was using was removed or has ended", pyesdb.Ended),
    Exit(9, "damaged data, or another fault", pyesdb.Fault),
    Exit(INTERRUPTED, "interrupted (Ctrl-C)"),
    Exit(CLOSED_PIPE, "the reader of the output has exited, as `head` does"),
)


def exit_code(error: pyesdb.PyesdbError) -> int:
    """Return the exit code of an error's family."""
    for row in TABLE:
        if row.family is not None and isinstance(error, row.family):
            return row.code
    return FAILED
