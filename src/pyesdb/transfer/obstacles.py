"""Finds all options that a refused table lacks, so that one error can name them.

Invariant: a guess is only suggested. An import never acts on it.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Any

import pyesdb
from pyesdb.transfer.cells import TENANT_FIELDS, Cells, normalise_name, parse_time
from pyesdb.transfer.layout import FIELDS, TIME_FIELDS, Layout, to_store_id
from pyesdb.transfer.other_stores import find_format

_USUAL_NAMES = {
    "stream": "stream_id stream_name aggregate_id aggregate_uuid entity_id aggregate",
    "type": "event_type event_name message_type",
    "data": "payload event_data body content",
    "metadata": "meta meta_data event_metadata headers",
    "version": "stream_version aggregate_version sequence_number revision sequence seq",
    "id": "event_id event_uuid message_id uuid",
    "position": "global_position global_sequence id event_id",
    "created": "created_at recorded_at inserted_at timestamp created_on",
    "time": "occurred_at occurred_on event_time",
}
"""The columns that often hold each field, the most likely one first."""
_UNKNOWN = "COLUMN"
_PREFIX = "tenant-"


def is_table_of_events(names: Collection[str], layout: Layout) -> bool:
    """Whether these columns probably hold events, although no format has their names."""
    present = set(map(normalise_name, names))
    named = map(normalise_name, layout.named_columns)
    main_fields = [{field, *_USUAL_NAMES[field].split()} for field in ("stream", "type", "data")]
    is_usual = sum(not present.isdisjoint(usual) for usual in main_fields) > 1
    return len(present) > 2 and (is_usual or not present.isdisjoint(named))


class Obstacles:
    """What prevents the import of a table with these columns and sample rows.

    `options` has the arguments to add, and `texts` says why.
    """

    def __init__(self, layout: Layout, names: Sequence[str], rows: Sequence[Cells]) -> None:
        self.texts: list[str] = []
        self.options: dict[str, Any] = {}
        self._requested, self._rows = layout, rows
        self._names = [name for name in dict.fromkeys(map(normalise_name, names)) if name]
        if not set(map(normalise_name, layout.named_columns)).issubset(self._names):
            return  # an option is mistyped, so added options would not help
        is_own_table = find_format(layout.to_fields(self._names)) is None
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
        requested, options = self._requested, self.options
        return Layout(
            requested.columns | options.get("columns", {}),
            requested.ignore_columns + options.get("ignore_columns", []),
            options.get("time_zone", requested.time_zone),
            options.get("store_by", requested.store_by),
            options.get("prefix", requested.prefix),
        )

    def _check_tenants(self, *, is_own_table: bool) -> None:
        requested = self._requested
        if requested.store_by and not requested.prefix:
            tenants = {str(row.value(normalise_name(requested.store_by))) for row in self._rows}
            if any(_has_store_id(_PREFIX, name) > _has_store_id("", name) for name in tenants):
                self.texts.append("The tenants need a prefix to become store ids.")
                self.options["prefix"] = _PREFIX
        elif is_own_table and not requested.store_by:
            for name in sorted(set(requested.to_fields(self._names)).intersection(TENANT_FIELDS)):
                self.texts.append(f"The column {name!r} probably divides the table into tenants.")
                self.options |= {"store_by": name, "prefix": _PREFIX}

    def _check_columns(self) -> None:
        layout, columns = self.layout, dict[str, str]()
        named = set(map(normalise_name, layout.columns.values()))
        free = [name for name in self._names if name not in named and layout.to_fields([name])]
        for field in FIELDS:
            if field in layout.columns:
                continue
            usual = field, *_USUAL_NAMES.get(field, "").split()
            column = next((name for name in usual if name in free and self._fits(field, name)), "")
            if column:
                free.remove(column)
                if column != field:
                    columns[field] = column
            elif field in ("stream", "type"):
                self.texts.append(f"No column is known as the {field}: replace {_UNKNOWN} with it.")
                columns[field] = _UNKNOWN
        if {"data", "data_base64"}.isdisjoint([*columns, *layout.to_fields(self._names)]):
            for name in [n for n in free if self._rows[0].raw(n).startswith((b"{", b'"{'))][:1]:
                columns["data"] = name
                free.remove(name)
        if guesses := [f"{name!r} is `{f}`" for f, name in columns.items() if name != _UNKNOWN]:
            self.texts.append(f"The columns must be named. Probably {', '.join(guesses)}.")
        if columns:
            self.options["columns"] = columns
        if free:
            self.texts.append(
                f"No field of an event is known for {', '.join(map(repr, free)):.500}. Name the "
                "field, or move the values into the metadata, or ignore and lose them."
            )
            self.options["ignore_columns"] = free

    def _fits(self, field: str, column: str) -> bool:
        """Tell a serial id from an event's id."""
        if field not in ("id", "position"):
            return True
        values = [raw.strip(b'"') for row in self._rows if (raw := row.raw(column))]
        is_serial = bool(values) and all(value.isdigit() for value in values)
        return (is_serial or column == field) if field == "position" else not is_serial

    def _check_times(self) -> None:
        layout = self.layout
        for name in () if layout.time_zone else self._names:
            is_time = not set(layout.to_fields([name])).isdisjoint(TIME_FIELDS)
            if is_time and any(_lacks_zone(row.value(name)) for row in self._rows):
                self.texts.append(f"The times in {name!r} have no zone. Check that it is UTC.")
                self.options["time_zone"] = "UTC"


def _has_store_id(prefix: str, tenant: str) -> bool:
    with suppress(pyesdb.InvalidEvent):
        return bool(to_store_id(prefix, tenant))
    return False


def _lacks_zone(value: object) -> bool:
    for zone in (None, UTC):
        with suppress(pyesdb.InvalidEvent):
            parse_time(value, "time", zone=zone)
            return zone is not None
    return False
