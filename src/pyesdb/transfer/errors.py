"""Errors that only transfers raise. A transfer can also raise any append or read error."""

import pyesdb
from pyesdb.model.error_text import named, to_message


class InvalidExport(pyesdb.Fault, pyesdb.RequestError):
    """A file of events is damaged or has an unknown format. Events before that line are stored."""

    file: str
    line: int
    stored: int = 0
    source: str = ""

    def after_storing(self, stored: int, source: str) -> None:
        """Record in this error how many events the import had already stored."""
        self.stored, self.source = stored, source
        before = "1 event before it was" if stored == 1 else f"{stored:,} events before it were"
        remedy = f", and the import continues after them (source {source!r})"
        if to_message(self).get("sort_events"):
            remedy = named("sort_events", " into a new store")
            remedy += ", because this store keeps the wrong order"
        text = f"{str(self).rstrip('.')}; {before} stored now: import the corrected file"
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
