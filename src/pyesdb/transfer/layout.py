"""How to read a team's own table: the names of its columns, its time zone, and its tenants.

A layout rewrites each row before a format reads it. A file is identified by its original rows, so
other options never make an imported file look new.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, tzinfo
from functools import lru_cache
from zoneinfo import ZoneInfo

import msgspec

import pyesdb
from pyesdb.model.names import check_store_id, is_store_id_prefix
from pyesdb.transfer import export_format
from pyesdb.transfer.cells import TENANT_FIELDS, NewId, Read, Row, normalise_name, parse_time

FIELDS = export_format.Line.__struct_fields__
TIME_FIELDS = "time", "created", "timestamp", "time_stamp", "created_date", "recorded_at", "updated"
"""The fields that hold a time in any format."""
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Layout:
    """The arguments of `import_tenants` that describe a file. Raises RequestError."""

    def __init__(
        self,
        columns: Mapping[str, str] | None = None,
        ignore_columns: Collection[str] = (),
        time_zone: str | tzinfo | None = None,
        store_by: str | None = None,
        prefix: str = "",
    ) -> None:
        try:
            self.columns = msgspec.convert(columns or {}, dict[str, str])
            self.ignore_columns = msgspec.convert(ignore_columns, list[str])
            self.store_by, self.prefix = msgspec.convert((store_by, prefix), tuple[str | None, str])
        except msgspec.ValidationError:
            raise pyesdb.RequestError(
                "columns must map fields to names, ignore_columns must be a list of names, and "
                "store_by and prefix must be strings."
            ) from None
        if unknown := self.columns.keys() - FIELDS:
            raise pyesdb.RequestError(
                f"An event has no field {min(unknown)!r:.60}. Name the field first, and then its "
                f"column. The fields are {', '.join(FIELDS)}."
            )
        if not is_store_id_prefix(prefix):
            raise pyesdb.InvalidStoreId(
                f"No store id begins with {prefix!r:.80}. Use a prefix such as 'tenant-'."
            )
        self.time_zone = _to_zone(time_zone)
        self.is_default = not (columns or ignore_columns or time_zone or store_by)
        ignored = set(map(normalise_name, ignore_columns))
        self.ignores_version = normalise_name(self.column_of("version")) in ignored
        """Whether the file's own order counts, whatever its format calls the versions."""
        self._needs_created = bool(columns or time_zone or store_by or ignored - {"version"})
        self.named_columns = [name for name in (*self.columns.values(), store_by) if name]
        self._tenant_columns = (normalise_name(store_by),) if store_by else TENANT_FIELDS
        self._fields: dict[str, list[str]] = {normalise_name(name): [] for name in ignore_columns}
        """The fields that a column fills, unless it keeps its name."""
        if store_by and normalise_name(store_by) not in FIELDS:
            self._fields[normalise_name(store_by)] = []
        for field, column in self.columns.items():
            self._fields.setdefault(normalise_name(column), []).append(field)

    def column_of(self, field: str) -> str:
        """Return the file's name for a field."""
        return self.columns.get(field, field)

    def to_fields(self, names: Iterable[str]) -> list[str]:
        """Return the names that these columns have in a rewritten row."""
        return [field for name in names for field in self._fields.get(normalise_name(name), [name])]

    def check_columns(self, names: Collection[str]) -> None:
        """Raise InvalidEvent if the file lacks a named column, or has two for one field."""
        present = set(map(normalise_name, names))
        for column in self.named_columns:
            if normalise_name(column) not in present:
                raise pyesdb.InvalidEvent(
                    f"The file has no column {column!r:.60}. It has {', '.join(names):.500}."
                )
        if clashes := (present - self._fields.keys()) & self.columns.keys():
            field = min(clashes)
            raise pyesdb.InvalidEvent(
                f"The columns {field!r} and {self.columns[field]!r} would both be an event's "
                f"{field}. Ignore {field!r}, or name its field."
            )

    def rewrite(self, raw: bytes) -> tuple[bytes, str | None]:
        """Return a row with the fields of an event, and its tenant."""
        fields: dict[str, object] = {}
        tenant = None
        for name, value in _decode_fields(raw).items():
            column = normalise_name(name)
            if column in self._tenant_columns:
                tenant = _to_text(value)
            for field in self._fields.get(column, (name,)):
                if field == "stream" and bytes(value).isdigit():
                    fields[field] = _to_text(value)
                elif self.time_zone and normalise_name(field) in TIME_FIELDS:
                    time = msgspec.json.decode(value)
                    fields[field] = time and parse_time(time, name, zone=self.time_zone)
                else:
                    fields[field] = value
        return export_format.encode(fields), tenant

    def read(self, read: Read, raw: bytes, new_id: NewId) -> Row:
        """Rewrite a row, and read it with its format's reader."""
        if self.is_default:
            return read(raw, new_id)
        rewritten, tenant = self.rewrite(raw)
        row = read(rewritten, new_id)
        if row.created_problem and self._needs_created:
            raise pyesdb.InvalidEvent(row.created_problem)
        if self.store_by:
            to_store_id(self.prefix, tenant)
        return row._replace(tenant=tenant)


@lru_cache(maxsize=65_536)
def to_store_id(prefix: str, tenant: str | None) -> str:
    """Return a tenant's store id. Only the case is changed, so that programs can derive the id."""
    if not tenant or tenant == "NULL":  # SQL tools write that word for a missing value
        raise pyesdb.InvalidEvent("The row has no tenant. Give it one, or leave the row out.")
    name = "default" if tenant == "*DEFAULT*" else tenant  # Marten's events without a tenant
    try:
        return check_store_id(prefix + (name.lower() if name.isascii() else name))
    except pyesdb.InvalidStoreId:
        raise pyesdb.InvalidEvent(
            f"The tenant {tenant!r:.80} gives no valid store id. With its prefix, an id has up to "
            "63 of the characters a-z, 0-9, _ and -, begins with a letter, and is no device name. "
            "Use another prefix, or export the tenant's number or another name."
        ) from None


def _to_text(raw: msgspec.Raw) -> str | None:
    value = msgspec.json.decode(raw)
    return value if value is None or isinstance(value, str) else bytes(raw).decode()


def _to_zone(zone: str | tzinfo | None) -> tzinfo | None:
    if zone is None or isinstance(zone, tzinfo):
        return zone
    try:
        return UTC if zone in ("UTC", "utc") else ZoneInfo(zone)
    except (KeyError, OSError, TypeError, ValueError):
        raise pyesdb.RequestError(
            f"There is no time zone {zone!r:.60}. Use a name such as UTC or Europe/Berlin."
        ) from None
