"""Errors that only transfers raise. A transfer can also raise any append or read error."""

from typing import Any

import pyesdb
from pyesdb.model.error_text import advice, to_message


class InvalidExport(pyesdb.Fault, pyesdb.RequestError):
    """A file of events is damaged or has an unknown format. Nothing was stored."""

    file: str
    line: int
    stored: int = 0
    source: str = ""
    options: dict[str, Any] | None = None
    """The arguments that the call probably lacks, if the file is a table with other columns."""

    def suggest(self, obstacles: list[str], options: dict[str, Any]) -> None:
        """Add a table's obstacles to this error, and the arguments that would remove them."""
        self.options = options
        call = "Call import_tenants(), and add" if "store_by" in options else "Add"
        arguments = ", ".join(f"{name}={value!r}" for name, value in options.items())
        text = to_message(self)
        text += " Nothing was stored." if text.endswith(".") else ". Nothing was stored."
        for number, obstacle in enumerate(obstacles, 1):
            text += f" ({number}) " + obstacle
        self.args = (text + advice(f" {call} {arguments}.", "add_options"),)


class TruncatedExport(InvalidExport):
    """A file of events is truncated. Nothing was stored."""


class SourceConflict(pyesdb.ConflictError):
    """This source name was used for other events. Continuing would silently skip new events."""

    source: str
    position: int


class SourceUnavailable(pyesdb.Unavailable):
    """The database to import from cannot be read. A repeated import continues where it stopped."""


class TargetChanged(pyesdb.ConflictError):
    """Another program has written to a stream that is being imported. The import has stopped."""

    stream: str
