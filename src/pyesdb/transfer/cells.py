"""Parses the fields of JSON objects and CSV rows, as databases and spreadsheets write them.

Invariant: a value with an uncertain meaning is an error, never a guess.
"""

import csv
import re
import warnings
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache, lru_cache
from uuid import UUID

import msgspec

import pyesdb
from pyesdb.model.error_text import argument
from pyesdb.model.formats.encoding import Json, JsonDict, is_array, is_object
from pyesdb.model.formats.timestamps import parse_timestamp
from pyesdb.transfer.export_format import JSON, decode_fields, decode_metadata, is_json_text

_decode_value = msgspec.json.Decoder().decode
_WORD = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_BETWEEN_WORDS = re.compile(r"[-_\s]*[-\s][-_\s]*")
_INTEGER = re.compile(r"(-?\d{1,100})(?:\.(?:0|00|0{4,}))?")
"""Accepts 1.0, which pandas writes in columns with nulls, but not 1.000, which may mean 1000."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_YEAR_2100 = 4_102_444_800
_YEAR_1973 = 100_000_000
_NUMBER = re.compile(r"\d{1,100}(?:\.\d*)?")
_OTHER_CLOCKS = {".NET ticks": 62_135_596_800, "a FILETIME of Windows": 11_644_473_600}
"""Clocks that count tenths of a microsecond, with the seconds from their start until 1970."""
_DIGITS_OF_A_DATE = re.compile(
    r"(?:19|20)\d\d(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])(?:[01]\d|2[0-3])[0-5]\d"
)
_HEX = re.compile(r"(?:0[xX])?(?:[0-9A-F]++|[0-9a-f]++)")
_LOCAL_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ](?:[01]\d|2[0-3]):\d\d:\d\d(?:\.\d+)?", re.ASCII)
DAY_AND_MONTH = re.compile(r"\s*(\d\d?)[-/.](\d\d?)[-/.](\d{4})(?!\d)")
COLUMNS_MAX = 2_000
"""More than a table of PostgreSQL can have, and as many as one of SQLite."""
TOO_MANY_COLUMNS = f"a row may have at most {COLUMNS_MAX:,} columns: put its values into `data`"
TENANT_FIELDS = "tenant_id", "tenant"
_EMPTY = (b'""', b"{}", b"[]", b"false", b'"f"', b'"false"', b'"False"')
_NO_MAPPING = (b"[]", b'"[]"', b'"null"', b'"NULL"', b'""')
"""PHP writes an empty map as [], a JSON column may hold null, and SQL tools write NULL."""


NewId = Callable[[], UUID]
"""Generates an id for an event that has none."""
NO_ID = UUID(int=0)
ROW_ERRORS = pyesdb.RequestError, msgspec.MsgspecError, RecursionError, UnicodeDecodeError


def get_no_id() -> UUID:
    """Return the id for a row that is only checked."""
    return NO_ID


class Item(msgspec.Struct, frozen=True, gc=False):
    """An event of a file as a JSON object, with its line or its number.

    `raw` identifies it, whatever the options are. It differs from `values` only for CSV. If an
    unquoted NULL may be a text, `with_null_texts` has that second reading.
    """

    position: int
    raw: bytes
    values: bytes
    with_null_texts: bytes | None = None

    @property
    def size(self) -> int:
        """The most bytes that the event adds to an append."""
        return 2 * len(self.values)


class Numbers(msgspec.Struct, frozen=True, gc=False):
    """An event's version and global position in its old store."""

    version: int | None = None
    position: int | None = None
    fields: tuple[str, str, str] = ("stream", "version", "position")
    """The format's names for the stream and for these numbers."""
    are_unique: bool = False
    """Whether the old store is known never to give two events the same numbers."""


class Row(msgspec.Struct, frozen=True, gc=False):
    """An event read from a file."""

    stream: str | None
    event: pyesdb.NewEvent
    own_id: bool
    numbers: Numbers = Numbers()
    recorded: datetime | None = None
    """When the old store has recorded the event, according to the field `time_field`."""
    time_field: str = "time"
    lacks_time: bool = False
    """Whether the file has no `time` for the event, which then gets the file's `created`."""
    created_problem: str = ""
    """Why the file's `created` cannot be read."""
    tenant: str | None = None
    omitted: tuple[str, ...] = ()
    """The fields whose values the event lacks."""


Read = Callable[[bytes, NewId], Row]
"""Converts a JSON object to an event, generating an id if it has none."""


def column_key(name: str) -> str:
    """Return a column's JSON key. Never change this rule: imports identify files by that JSON."""
    return _WORD.sub("_", name.strip()).lower()


@lru_cache(maxsize=1024)
def normalise_name(name: str) -> str:
    """Normalise the name of a field: eventId, Event Id, event-id and event_id are the same."""
    return _BETWEEN_WORDS.sub("_", column_key(name))


@cache
def _to_names(words: str) -> frozenset[str]:
    return frozenset(words.split())


class Cells:
    """One object's non-null fields, by normalised name."""

    def __init__(self, raw: bytes, new_id: NewId) -> None:
        self.new_id = new_id
        self._spelled = decode_fields(raw)
        fields = {normalise_name(name): value for name, value in self._spelled.items()}
        self.names = set(fields)
        """The names of all fields, including those that are null."""
        self._fields = {name: value for name, value in fields.items() if bytes(value) != b"null"}
        self._read_names: set[str] = set()

    def list_unread(self, derived: str) -> tuple[str, ...]:
        """List the fields that have a value and were not read, except the words in `derived`."""
        names = self._fields.keys() - self._read_names - _to_names(derived)
        unread = {name for name in names if bytes(self._fields[name]) not in _EMPTY}
        if not unread:
            return ()
        return tuple(name for name in self._spelled if normalise_name(name) in unread)

    def value(self, *names: str) -> Json:
        """Decode the first of these fields that exists. Return None if none does."""
        raw = self.raw(*names)
        return _decode_value(raw) if raw else None

    def text(self, *names: str) -> str | None:
        """Return a text field."""
        value = self.value(*names)
        if value is None or isinstance(value, str):
            return value
        raise pyesdb.InvalidEvent(f"{names[0]} must be text, not {value!r:.60}.")

    def require_text(self, *names: str) -> str:
        """Return a required, non-empty text field. An integer is converted to text."""
        value = self.value(*names)
        if type(value) is int:
            return str(value)
        if not isinstance(value, str) or not value:
            raise pyesdb.InvalidEvent(f"{names[0]} must be text, not {value!r:.60}.")
        return value

    def number(self, *names: str) -> int | None:
        """Parse an integer field. 7, "7" and 7.0 are all accepted."""
        value = self.value(*names)
        if value is None or type(value) is int:
            return value
        text = value if isinstance(value, str) else self.raw(*names).decode()
        if match := _INTEGER.fullmatch(text.strip()):
            return int(match[1])
        raise pyesdb.InvalidEvent(f"{names[0]} must be an integer, not {value!r:.60}.")

    def number_or_none(self, name: str) -> int | None:
        """Parse an integer that only checks the order. Any other value causes a warning."""
        try:
            return self.number(name)
        except pyesdb.InvalidEvent:
            if self.value(name) == "NULL":
                return None
            text = f"The field {name!r} is not always an integer, so it cannot confirm the order."
            warnings.warn(text, UserWarning, stacklevel=1)
            return None

    def uuid(self, *names: str) -> UUID | None:
        """Parse a UUID field."""
        value = self.text(*names)
        try:
            return None if value is None else UUID(value)
        except ValueError:
            raise pyesdb.InvalidEvent(f"{names[0]} must be a UUID, not {value!r:.60}.") from None

    def moment(self, *names: str, utc: bool = False) -> datetime | None:
        """Parse a time field. A time without a zone is an error unless `utc` is set."""
        value = self.value(*names)
        return None if value is None else parse_time(value, names[0], zone=UTC if utc else None)

    def raw(self, *names: str) -> bytes:
        """Return the JSON of the first of these fields that exists, or b"". It counts as read."""
        for name in names:
            if name in self._fields:
                self._read_names.add(name)
                return bytes(self._fields[name])
        return b""

    def json(self, *names: str) -> bytes | None:
        """Return the JSON of a field, unchanged. If the field is a string, return its content."""
        raw = self.raw(*names)
        return json_text(_decode_value(raw), names[0]) if raw[:1] == b'"' else raw or None

    def mapping(self, *names: str) -> JsonDict:
        """Parse a field as a JSON object. Returns {} if the field is missing."""
        if self.raw(*names) in _NO_MAPPING:
            return {}
        raw = self.json(*names) or b"{}"
        if not raw.startswith(b"{"):
            raise pyesdb.InvalidEvent(
                f"{names[0]} must be a JSON object, not {_decode_value(raw)!r:.60}."
            )
        return decode_metadata(raw)

    def content(self, *names: str) -> tuple[bytes, str | None]:
        """Return a field's data and content type: JSON, XML, or bytes (in hex or base64)."""
        value = self.value(*names)
        if value is None or value == "":
            return b"{}", JSON
        if not isinstance(value, str):
            return self.json(*names) or b"", JSON
        data = value.encode()
        if value.startswith("\\x"):
            data = _decode_hex(value, names[0])
        elif not is_json_text(data) and not value.lstrip().startswith("<"):
            if len(value) % 2 == 0 and _HEX.fullmatch(value):
                raise pyesdb.InvalidEvent(
                    f"{names[0]} is not JSON, and may be hexadecimal or base64: {value!r:.60}; "
                    "export it as text, or in hexadecimal with \\x before the digits."
                )
            data = decode_base64(value, names[0])
        if is_json_text(data):
            return data, JSON
        return data, "application/xml" if data.lstrip().startswith(b"<") else None


def build_row(
    cells: Cells,
    stream: str,
    type_: str,
    content: tuple[bytes, str | None],
    metadata: JsonDict,
    numbers: Numbers,
    event_id: UUID | None = None,
    time: datetime | None = None,
) -> Row:
    """Build the row for an event of another store."""
    data, content_type = content
    event = pyesdb.NewEvent(
        type_,
        data,
        content_type=content_type,
        metadata=metadata or None,
        id=event_id or cells.new_id(),
        time=time,
    )
    return Row(stream, event, event_id is not None, numbers, time)


def json_text(text: str, name: str) -> bytes:
    """Return the JSON that a text column contains, or a column of PostgreSQL's type bytea."""
    data = _decode_hex(text, name) if text.startswith("\\x") else text.encode()
    if not is_json_text(data):
        advice = "text is stored unchanged if content_type is a text type, like text/plain"
        if text.lstrip()[:2] in ("{'", "['"):
            advice = "this is how Python prints a dict or list; use json.dumps to write JSON"
        raise pyesdb.InvalidEvent(f"{name} is text but not JSON: {text!r:.60}; {advice}")
    return data.strip()


def find_json(text: str) -> bytes | None:
    """Return the JSON object or array that a text or a bytea contains, if it contains one."""
    data = text.encode()
    if text.startswith("\\x"):
        with suppress(ValueError):
            data = bytes.fromhex(text[2:])
    data = data.strip()
    return data if data.startswith((b"{", b"[")) and is_json_text(data) else None


def _decode_hex(value: str, name: str) -> bytes:
    try:
        return bytes.fromhex(value[2:])
    except ValueError:
        raise pyesdb.InvalidEvent(f"{name} is not hexadecimal: {value!r:.60}") from None


def decode_base64(value: str, name: str) -> bytes:
    """Decode base64 text."""
    try:
        return b64decode(value, validate=True)
    except ValueError:
        raise pyesdb.InvalidEvent(
            f"{name} is neither JSON nor XML nor base64: {value!r:.60}"
        ) from None


def parse_tags(value: object) -> list[str]:
    """Parse tags from a JSON array, a string that contains one, or a PostgreSQL array ({a,b})."""
    if isinstance(value, str):
        text = value.strip()
        if text.startswith("{") and text.endswith("}"):
            return [tag for row in csv.reader([text[1:-1]], escapechar="\\") for tag in row if tag]
        value = (
            _decode_value(text) if text.startswith("[") and is_json_text(text.encode()) else value
        )
    if is_array(value) and all(isinstance(tag, str) for tag in value):
        return value
    raise pyesdb.InvalidEvent(f'tags must be a JSON array, as ["order:17"], not {value!r:.60}.')


def parse_time(value: object, name: str, *, zone: tzinfo | None = None) -> datetime:
    """Parse ISO 8601, a date with an unambiguous order of day and month, or a Unix time.

    Between 1973 and 2100, the size of a number determines its unit. A time without a zone is an
    error unless `zone` is set. Raises InvalidEvent.
    """
    if isinstance(value, str) and not _NUMBER.fullmatch(text := value.strip()):
        return _parse_time_text(text, name, zone)
    if is_object(value) and value.keys() == {"seconds", "nanos"}:  # an Instant, written by Gson
        seconds, nanos = value["seconds"], value["nanos"]
        if type(seconds) is type(nanos) is int and 0 <= seconds < _YEAR_2100 and 0 <= nanos < 10**9:
            return _parse_unix_time(seconds * 10**9 + nanos, 10**9)
    if isinstance(value, str):
        value = float(value) if "." in value else int(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        if other := _find_other_reading(value):
            raise pyesdb.InvalidEvent(
                f"{name} may be a Unix time or {other}: {value}; use ISO 8601."
            )
        for per_second in (1, 1_000, 1_000_000, 1_000_000_000):
            if _YEAR_1973 * per_second <= value < _YEAR_2100 * per_second:
                return _parse_unix_time(value, per_second)
        raise pyesdb.InvalidEvent(f"{name} is a number of unknown unit: {value}; use ISO 8601.")
    raise pyesdb.InvalidEvent(f"{name} must be a time, not {value!r:.60}.")


def to_year_first(value: object, order: str | None) -> object:
    """Rewrite a date such as 01/02/2024, whose `order` is "dmy" or "mdy". Keep any other value."""
    if not (order and isinstance(value, str) and (match := DAY_AND_MONTH.match(value))):
        return value
    parts = dict(zip(order, match.groups(), strict=True))
    return f"{parts['y']}-{parts['m']:0>2}-{parts['d']:0>2}{value[match.end() :]}"


def _parse_time_text(text: str, name: str, zone: tzinfo | None) -> datetime:
    if zone is not None and _LOCAL_TIME.fullmatch(text):  # a fast path for the usual format
        with suppress(ValueError):
            time = datetime.fromisoformat(text).replace(tzinfo=zone)
            if time.utcoffset() == time.replace(fold=1).utcoffset():
                return time
    try:
        time = parse_timestamp(text, zone)
    except ValueError as error:
        problem = f"{name} is not a time: {text!r:.60}. {error}"
        if DAY_AND_MONTH.match(text):
            problem += " Or set " + argument("date_order", "--date-order")
            problem += " to dmy or mdy."
        raise pyesdb.InvalidEvent(problem) from None
    if time.tzinfo is None:
        raise pyesdb.InvalidEvent(f"{name} has no zone: {text!r:.60}; append Z if it is UTC.")
    return time


def _find_other_reading(value: float) -> str | None:
    """Name another way of writing a time that fits a number."""
    for clock, start in _OTHER_CLOCKS.items():
        if (start + _YEAR_1973) * 10**7 <= value < (start + _YEAR_2100) * 10**7:
            return clock
    return "a date like 202401311430" if _DIGITS_OF_A_DATE.fullmatch(str(value)) else None


def _parse_unix_time(value: float, per_second: int) -> datetime:
    if isinstance(value, float):
        return _EPOCH + timedelta(seconds=value / per_second)
    seconds, rest = divmod(value, per_second)
    return _EPOCH + timedelta(seconds=seconds, microseconds=rest * 1_000_000 // per_second)
