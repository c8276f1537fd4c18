"""How a store's rows differ from its events."""

from dataclasses import dataclass
from typing import Literal

from pyesdb.model.wording import abridge, plural, printable

VALUE_CHARS = 80
"""`describe` shortens longer values."""

Value = str | int | float | None
"""A column's value. Other types are given as their text in the database, and bytes as hex."""


@dataclass(frozen=True)
class RowDifference:
    """One row that differs."""

    table: str
    kind: Literal["missing", "extra", "changed"]
    """Whether only the replay has the row, only the table has it, or its values differ."""
    key: dict[str, Value]
    """The columns that identify the row in its store."""
    stored: dict[str, Value] | None
    """The table's values in the columns that differ. None if the row is missing."""
    replayed: dict[str, Value] | None
    """The replay's values in these columns. None if the row is extra."""

    def describe(self) -> str:
        """Return one line for a terminal."""
        stored = self.stored or {}
        replayed = self.replayed or {}
        if self.kind == "changed":
            details = "; ".join(
                f"{name}: has {_show(stored[name])}, should have {_show(replayed[name])}"
                for name in stored
            )
        elif self.kind == "missing":
            details = f"is missing  {_show_columns(replayed)}"
        else:
            details = f"should not exist  {_show_columns(stored)}"
        return printable(f"{_show_columns(self.key)}  {details}".strip())


@dataclass(frozen=True)
class CheckResult:
    """The result of `Projection.check`. It is true if it is `ok`."""

    name: str
    store: str
    position: int = 0
    """The checkpoint, up to which the events were replayed."""
    events: int = 0
    """The number of replayed events."""
    rows: int = 0
    """The number of the store's rows in the owned tables."""
    missing: int = 0
    """The number of rows that only the replay has."""
    extra: int = 0
    """The number of rows that only the tables have."""
    changed: int = 0
    """The number of rows whose values differ."""
    tables: tuple[str, ...] = ()
    """The tables that differ."""
    examples: tuple[RowDifference, ...] = ()
    """The first five differences of each table."""
    lacks_events: bool = False
    """Whether scavenged or redacted events may explain a difference."""
    unstable: tuple[str, ...] = ()
    """The columns that two replays have given different values, as "table.column"."""
    skipped: tuple[int, ...] = ()
    """The positions of the events that an operator has skipped. The replay leaves them out."""

    @property
    def ok(self) -> bool:
        """Whether the tables have exactly the rows that the events give."""
        return not (self.missing or self.extra or self.changed)

    def __bool__(self) -> bool:
        return self.ok

    def describe(self) -> str:
        """Return a summary and the examples, for a terminal."""
        effort = f"({plural(self.events, 'event')} replayed, nothing was changed)"
        if self.skipped:
            effort += f". The rows and the replay lack {plural(len(self.skipped), 'skipped event')}"
        if self.ok:
            verb = "matches" if self.rows == 1 else "match"
            rows = plural(self.rows, "row")
            return printable(f"{self.store}: {rows} of {self.name} {verb} its events {effort}")
        count = self.missing + self.extra + self.changed
        verb = "differs" if count == 1 else "differ"
        rows = f"{plural(count, 'row')} of {abridge(self.tables)}"
        lines = [f"{self.store}: {rows} {verb} from its events {effort}"]
        for example in self.examples:
            prefix = f"{example.table}: " if len(self.tables) > 1 else ""
            lines.append(f"  {prefix}{example.describe()}")
        if count > len(self.examples):
            lines.append(f"  and {count - len(self.examples):,} more")
        if self.unstable:
            lines.append(
                f"  Each replay gives {abridge(self.unstable)} other values. Take them from the "
                "events, or list these columns in generated=."
            )
        if self.lacks_events:
            lines.append(
                "  Scavenged or redacted events may explain this. A rebuild lacks them too."
            )
        return "\n".join(map(printable, lines))


def _show_columns(values: dict[str, Value]) -> str:
    return " ".join(f"{name}={_show(value)}" for name, value in values.items())


def _show(value: Value) -> str:
    if value is None:
        return "NULL"
    text = str(value)
    if len(text) > VALUE_CHARS:
        text = text[:VALUE_CHARS] + "..."
    is_plain = text.split() == [text] and text != "NULL"
    return text if is_plain else repr(text)
