"""Finds all options that a refused table lacks, so that one error can name them.

Invariants:
- A guess is only suggested. An import never acts on it.
- The suggestion keeps every column, or says which it leaves out.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import UTC
from itertools import product
from typing import Any

import pyesdb
from pyesdb.transfer.cells import (
    DAY_AND_MONTH,
    TENANT_FIELDS,
    Cells,
    find_json,
    json_text,
    normalise_name,
    parse_time,
    to_year_first,
)
from pyesdb.transfer.layout import FIELDS, NO_COLUMN, TIME_FIELDS, Layout, to_store_id
from pyesdb.transfer.other_stores import find_format

_USUAL_NAMES = {
    "stream": "stream_id stream_name aggregate_id aggregate_uuid entity_id aggregate case_id "
    "caseid case:concept:name case",
    "type": "event_type event_name message_type event_class activity activity_name concept:name "
    "event action",
    "data": "payload event_data event_properties body content",
    "metadata": "meta meta_data event_metadata headers",
    "version": "stream_version aggregate_version sequence_number revision sequence seq",
    "id": "event_id event_uuid message_id uuid",
    "position": "global_position global_sequence seq_id id event_id",
    "created": "created_at recorded_at inserted_at timestamp created_on time:timestamp "
    "complete_timestamp",
    "time": "occurred_at occurred_on event_time",
}
"""The columns that often hold each field, the most likely one first."""
_KINDS_OF_STREAMS = "aggregate_type", "stream_type", "entity_type", "aggregate_name"
_OUTBOX_FLAGS = "published", "is_published", "dispatched", "processed", "sent"
_BOOLEANS = {b"", b"t", b"f", b"true", b"false", b"0", b"1"}
_UNKNOWN = "COLUMN"
_PREFIX = "tenant-"


def is_table_of_events(names: Collection[str], layout: Layout) -> bool:
    """Whether these columns probably hold events, although no format has their names."""
    present = set(map(normalise_name, layout.add_paths(names)))
    present.discard(NO_COLUMN)
    if present == {"type", "data"}:
        return True
    named = map(normalise_name, layout.named_columns)
    fields = {field for field, usual in _USUAL_NAMES.items() if present & {field, *usual.split()}}
    has_type_and_time = "type" in fields and not fields.isdisjoint(TIME_FIELDS)
    is_usual = has_type_and_time or len(fields & {"stream", "type", "data"}) > 1
    return len(present) > 2 and (is_usual or not present.isdisjoint(named))


class Obstacles:
    """What prevents the import of a table with these columns and sample rows.

    `options` has the arguments to add, and `texts` says why.
    """

    def __init__(
        self, layout: Layout, names: Sequence[str], rows: Sequence[Cells], *, is_csv: bool
    ) -> None:
        self._is_csv = is_csv
        self.texts: list[str] = []
        self.options: dict[str, Any] = {}
        self._requested, self._rows = layout, rows
        names = layout.add_paths(names)
        self._names = [name for name in dict.fromkeys(map(normalise_name, names)) if name]
        self._spellings = {normalise_name(name): name for name in reversed(names)}
        if not set(map(normalise_name, layout.named_columns)) <= {*self._names, NO_COLUMN}:
            return  # an option is mistyped, so added options would not help
        is_own_table = self._is_own_table()
        if "specversion" in self._names:
            is_own_table = False
        elif is_own_table and not is_table_of_events(self._names, layout):
            return
        self._check_tenants(is_own_table=is_own_table)
        if is_own_table:
            self._check_columns()
        self._check_times()

    @property
    def layout(self) -> Layout:
        """The layout with the suggested options."""
        return self._requested.extend(self.options)

    def _spell(self, name: str) -> str:
        """Return a normalised name as the file has it."""
        return self._spellings.get(name, name)

    def _is_own_table(self) -> bool:
        """A table may have borrowed another store's names, but not its kinds of values."""
        other = find_format(self._requested.to_fields(self._names))
        if other is None:
            return True
        fits = self._fits("id", "id") and self._fits("data", "data")
        return other.name in ("message-db", "Marten") and not fits

    def _check_tenants(self, *, is_own_table: bool) -> None:
        requested = self._requested
        if requested.store_by and not requested.prefix:
            column = normalise_name(requested.store_by)
            tenants = {str(row.value(column)).strip() for row in self._rows}
            if any(_has_store_id(_PREFIX, name) > _has_store_id("", name) for name in tenants):
                self.texts.append("The tenants need a prefix to become store ids.")
                self.options["prefix"] = _PREFIX
        elif is_own_table and not requested.store_by:
            tenant_fields = set(requested.to_fields(self._names)).intersection(TENANT_FIELDS)
            for name in map(self._spell, sorted(tenant_fields)):
                self.texts.append(f"The column {name!r} probably divides the table into tenants.")
                self.options |= {"store_by": name, "prefix": _PREFIX}

    def _check_columns(self) -> None:
        layout = self.layout
        free = [name for name in self._names if not layout.has_option_for(name)]
        columns = self._guess_fields(free)
        free = [name for name in free if name not in columns.values()]
        if columns.get("stream") == _UNKNOWN and self._is_plain_log(columns, free):
            columns["stream"] = NO_COLUMN
        self._explain_missing_fields(columns)
        sources = layout.columns | columns
        options: dict[str, Any] = {f: self._spell(name) for f, name in columns.items() if name != f}
        needs_options = bool(options or free or self.options)
        if needs_options and columns.get("data") == "data" and self._has_json_as_text("data"):
            options["data"] = "data"
        known = {
            field: name for field, name in options.items() if name not in (_UNKNOWN, NO_COLUMN)
        }
        if guesses := [f"{name!r} is `{field}`" for field, name in known.items()]:
            self.texts.append(f"The columns must be named. Probably {', '.join(guesses)}.")
        if kind := self._find_kind_of_stream(sources["stream"], free):
            free.remove(kind)
            kind = self._spell(kind)
            self.texts.append(f"Two kinds of {kind!r} may share an id, so both name the stream.")
            options["stream"] = [kind, self._spell(sources["stream"])]
        if options:
            self.options["columns"] = options
        self._place_other_columns(free, sources)

    def _guess_fields(self, free: list[str]) -> dict[str, str]:
        """Return a free column for each field that no option has named."""
        columns: dict[str, str] = {}
        has_global_number = "global_position" in free or ("id" in free and self._is_serial("id"))
        if {"stream_name", "position"} <= set(free) and "version" not in free and has_global_number:
            columns["version"] = "position"  # as in Message DB
        for field in FIELDS:
            if field in self._requested.columns or field in columns:
                continue
            if field == "data" and self._requested.data_columns:
                continue
            usual = field, *_USUAL_NAMES.get(field, "").split()
            unused = [name for name in usual if name in free and name not in columns.values()]
            if column := next((name for name in unused if self._fits(field, name)), ""):
                columns[field] = column
            elif field in ("stream", "type"):
                columns[field] = _UNKNOWN
        if not self._has_data(self._requested.columns | columns):
            for name in free:
                is_object = self._rows[0].raw(name).startswith((b"{", b'"{', b'"\\\\x7b'))
                if is_object and name not in columns.values() and self._fits("data", name):
                    return columns | {"data": name}
        return columns

    def _is_plain_log(self, columns: dict[str, str], free: list[str]) -> bool:
        """Whether a table probably has no streams: it has tags, or no sign of an aggregate."""
        return "tags" in columns or not (free or "version" in columns)

    def _explain_missing_fields(self, columns: dict[str, str]) -> None:
        for field, name in columns.items():
            if name == _UNKNOWN:
                self.texts.append(
                    f"No column is known as the {field}: replace {_UNKNOWN} with it, or with a "
                    "path into JSON, such as payload.id."
                )
            elif name == NO_COLUMN:
                self.texts.append("If the data has the stream, name its path, such as payload.id.")
        if columns.get("stream") in (_UNKNOWN, NO_COLUMN):
            self.texts.append("An empty name imports the events without a stream.")

    def _has_data(self, sources: Collection[str]) -> bool:
        return bool(self._requested.data_columns) or "data" in sources or "data_base64" in sources

    def _find_kind_of_stream(self, stream: str, free: list[str]) -> str:
        """Return the column for the type of aggregate, unless the streams' names have it."""
        stream = normalise_name(stream)
        if stream not in self._names or len(self._requested.stream_columns) > 1:
            return ""
        for name in _KINDS_OF_STREAMS:
            if name not in free or not all(row.raw(name) for row in self._rows):
                continue
            pairs = [(str(row.value(name)), str(row.value(stream))) for row in self._rows]
            if not all(id_.lower().startswith(f"{kind.lower()}-") for kind, id_ in pairs):
                return name
        return ""

    def _place_other_columns(self, free: list[str], sources: dict[str, str]) -> None:
        flags = [name for name in free if name in _OUTBOX_FLAGS and self._is_boolean(name)]
        ids = [name for name in free if name in ("id", *_USUAL_NAMES["id"].split())]
        others = [name for name in free if name not in flags + ids]
        if not self._has_data(sources) or self._requested.data_columns:
            self._suggest_list("data_columns", others, "The data gets the columns {}.")
            others = []
        position = sources.get("position", "")
        is_guess = "position" not in self._requested.columns
        if is_guess and position in ("id", "event_id"):
            ids.insert(0, position)  # other tables may refer to it
        self._suggest_list("metadata_columns", ids + others, "The metadata gets the columns {}.")
        self._suggest_list(
            "ignore_columns",
            flags,
            "The import leaves out {}, because an outbox's flag changes between two dumps.",
        )
        numbers = [sources[field] for field in ("version", "position") if field in sources]
        if self.options and (numbers := [repr(self._spell(n)) for n in numbers if n not in ids]):
            self.texts.append(
                f"The store has its own numbers, so {' and '.join(numbers)} can only confirm the "
                "order."
            )

    def _suggest_list(self, option: str, names: list[str], text: str) -> None:
        if names := [*map(self._spell, names)]:
            self.texts.append(text.format(", ".join(map(repr, names))[:500]))
            self.options[option] = names

    def _list_values(self, column: str) -> list[bytes]:
        return [raw.strip(b'"') for row in self._rows if (raw := row.raw(column))]

    def _is_serial(self, column: str) -> bool:
        values = self._list_values(column)
        return bool(values) and all(value.isdigit() for value in values)

    def _has_json_as_text(self, column: str) -> bool:
        values = (row.value(column) for row in self._rows)
        return not self._is_csv and any(isinstance(v, str) and find_json(v) for v in values)

    def _is_boolean(self, column: str) -> bool:
        return all(value.lower() in _BOOLEANS for value in self._list_values(column))

    def _fits(self, field: str, column: str) -> bool:
        """True if a column's values can be this field."""
        if field in ("position", "version"):
            return column == field or self._is_serial(column)
        try:
            for row in self._rows:
                value = row.value(column)
                if field == "id":
                    row.uuid(column)
                elif field == "metadata":
                    row.mapping(column)
                elif field == "data" and isinstance(value, str) and self._needs_json(column):
                    json_text(value, column)
        except pyesdb.InvalidEvent:
            return False
        return True

    def _needs_json(self, column: str) -> bool:
        """False if strings in a column for the data are documented to be texts."""
        is_native = column == "data" and {"stream", "type"} <= set(self._names)
        return not is_native and "content_type" not in self._names

    def _check_times(self) -> None:
        layout = self.layout
        for name in self._names:
            if set(layout.to_fields([name])).isdisjoint(TIME_FIELDS):
                continue
            values = [row.value(name) for row in self._rows]
            column = self._spell(name)
            if not layout.date_order and (order := _find_date_order(values)):
                self.texts.append(f"The dates in {column!r} can only have the order {order}.")
                self.options["date_order"] = order
            if not layout.time_zone and any(map(_lacks_zone, values)):
                self.texts.append(f"The times in {column!r} have no zone. Check that it is UTC.")
                self.options["time_zone"] = "UTC"


def _find_date_order(values: Sequence[object]) -> str | None:
    """Return the order of day and month, if a number above 12 shows it."""
    for value in values:
        match = DAY_AND_MONTH.match(value) if isinstance(value, str) else None
        if match and "." not in match[0] and max(int(match[1]), int(match[2])) > 12:
            return "dmy" if int(match[1]) > 12 else "mdy"
    return None


def _has_store_id(prefix: str, tenant: str) -> bool:
    with suppress(pyesdb.InvalidEvent):
        return bool(to_store_id(prefix, tenant))
    return False


def _lacks_zone(value: object) -> bool:
    for zone, order in product((None, UTC), ("dmy", "mdy")):
        with suppress(pyesdb.InvalidEvent):
            parse_time(to_year_first(value, order), "time", zone=zone)
            return zone is not None
    return False
