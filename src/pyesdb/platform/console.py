"""The standard streams of a command, and the syntax of the user's shell."""

import errno
import io
import re
import shlex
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
    """True if a write has failed because its reader has exited. Windows reports that as EINVAL."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:
        return error.filename is None and error.winerror is None and not sys.stdout.isatty()
    return isinstance(error, BrokenPipeError)


def quote_program(path: str) -> str:
    """Format a program's path as the first word of a command; on Windows, for PowerShell."""
    if sys.platform != "win32":
        return shlex.quote(path)
    return path if re.fullmatch(r"[\w:.\\-]+", path) else f"& {_quote_for_powershell(path)}"


def format_export(name: str, value: str) -> str:
    """Return the command that sets an environment variable; on Windows, for PowerShell."""
    if sys.platform != "win32":
        return f"export {name}={shlex.quote(value)}"
    return f"$env:{name} = {_quote_for_powershell(value)}"


def _quote_for_powershell(text: str) -> str:
    """Double each single quote. PowerShell also treats typographic quotes as quotes."""
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", text) + "'"
