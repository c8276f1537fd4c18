"""The standard streams of a command."""

import errno
import io
import sys


def use_utf8_in_pipes() -> None:
    """Make redirected streams carry the same bytes on Windows as on other systems.

    Windows would use the ANSI code page, which is not valid in JSON, and translate line ends.
    """
    if sys.platform == "win32":
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
                newline = None if stream is sys.stdin else "\n"
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline=newline)


def is_closed_pipe(error: OSError) -> bool:
    """Whether a write has failed because its reader has ended. Windows reports that as EINVAL."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:
        return error.filename is None and error.winerror is None and not sys.stdout.isatty()
    return isinstance(error, BrokenPipeError)
