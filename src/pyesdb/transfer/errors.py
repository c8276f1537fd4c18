"""Errors that only transfers raise. A transfer can also raise any append or read error."""

from typing import Any

import pyesdb
from pyesdb.model.error_text import advice, named, to_message


class InvalidExport(pyesdb.Fault, pyesdb.RequestError):
    """A file of events is damaged or has an unknown format. Events before that line are stored."""

    file: str
    line: int
    stored: int = 0
    source: str = ""
    options: dict[str, Any] | None = None
    """The arguments that the call probably lacks, if the file is a table with other columns."""

    def suggest(
        self, obstacles: list[str], options: dict[str, Any], *, has_times: bool = False
    ) -> None:
        """Add a table's obstacles to this error, and the arguments that would remove them."""
        self.options = options
        listed = " ".join(f"({number}) {text}" for number, text in enumerate(obstacles, 1))
        call = "Call import_tenants(), and add" if "store_by" in options else "Add"
        arguments = ", ".join(f"{name}={value!r}" for name, value in options.items())
        text = f"{str(self).rstrip('.')}. Nothing was stored. {listed}"
        message = text + advice(f" {call} {arguments}.", "add_options")
        if has_times:
            message += advice(" With keep_created=True, the events keep their age.", "keep_created")
        self.args = (message,)

    def after_storing(self, stored: int, source: str) -> None:
        """Record in this error how many events the import had already stored."""
        self.stored, self.source = stored, source
        before = "1 event before it was" if stored == 1 else f"{stored:,} events before it were"
        remedy = f", and the import continues after them (source {source!r})"
        if to_message(self).get("sort_events"):
            remedy = named("sort_events", " into a new store")
            remedy += ", because this store keeps the wrong order"
        text = f"{str(self).rstrip('.')}; {before} stored now: import the corrected file"
        if to_message(self).get("store_by"):
            text, remedy = to_message(self), f" {before} stored now, so remove this store"
        if to_message(self).get("falling_version"):
            text = to_message(self)
            remedy = f"; {before} stored now, so a sorted file needs a new store"
        self.args = (text + remedy + ".",)


class TruncatedExport(InvalidExport):
    """A file of events is truncated. The events before the cut are stored."""


class SourceConflict(pyesdb.ConflictError):
    """This source name was used for other events. Continuing would silently skip new events."""

    source: str
    position: int


class SourceUnavailable(pyesdb.Unavailable):
    """The database to import from cannot be read. A repeated import continues where it stopped."""


class TargetChanged(pyesdb.ConflictError):
    """Another program has written to a stream that is being imported. The import has stopped."""

    stream: str
