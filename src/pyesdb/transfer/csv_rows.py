"""Reads the rows of a table as JSON objects of texts, and tells missing values from empty ones."""

import csv
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import chain, islice
from typing import NamedTuple

import msgspec

from pyesdb.model.error_text import named
from pyesdb.transfer import escapes
from pyesdb.transfer.cells import COLUMNS_MAX, TOO_MANY_COLUMNS, Item, column_key, normalise_name
from pyesdb.transfer.escapes import EscapeCheck, EscapedText
from pyesdb.transfer.export_format import JSON, LINE_BYTES_MAX, is_json
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.reading import InputLines

_DELIMITERS = ",;\t|"
_HEADER_SEARCH_LINES = 20
"""At most this many lines are searched for the header, which may be below a title."""
_encode = msgspec.json.Encoder().encode

Fields = tuple[list[str], Callable[[], list[bool]]]
"""A row's fields, and a function that tells which of them were in quotes."""


class Header(NamedTuple):
    """The names of a table's columns, and how their line is written."""

    names: list[str]
    delimiter: str
    text: str
    line: int
    spellings: list[str]
    """The names as the file has them."""

    @property
    def is_spaced(self) -> bool:
        """Whether a space follows each delimiter."""
        return f"{self.delimiter} " in self.text

    @property
    def is_quoted(self) -> bool:
        """Whether every name is in quotes."""
        return self.text.count('"') >= 2 * len(self.names)


def find_header(lines: InputLines, first: bytes, is_known: Callable[[list[str]], bool]) -> Header:
    """Read up to the header, skipping the lines above it, such as a title or Excel's metadata."""
    for line in chain([first], lines):
        text = lines.decode(line)
        if text.startswith("```"):
            raise lines.invalid("this is a Markdown code fence: keep only the lines inside it")
        for delimiter in _DELIMITERS:
            try:
                fields = next(csv.reader([text], delimiter=delimiter, skipinitialspace=True))
            except csv.Error:
                break
            if sum(map(bool, fields)) > COLUMNS_MAX:
                raise lines.invalid(TOO_MANY_COLUMNS)
            names = [column_key(name) for name in fields]
            if not is_known(names):
                continue
            for name, count in Counter(map(normalise_name, names)).items():
                if name and count > 1:
                    spelling = next(field for field in fields if normalise_name(field) == name)
                    raise lines.invalid(f"two columns are called {spelling!r:.60}")
            return Header(names, delimiter, text, lines.number, [*map(str.strip, fields)])
        if lines.number == _HEADER_SEARCH_LINES:
            break
    raise lines.invalid(
        f"not a file of events: it begins with {first[:40].decode(errors='replace')!r}; expected "
        "JSON, or CSV with a header that names the stream and type of each event, unless "
        + named("columns", "columns=")
        + " names their columns",
        1,
    )


class CsvRows:
    """The rows below a header. Iterate over them once."""

    def __init__(self, lines: InputLines, header: Header, layout: Layout) -> None:
        self.lines = lines
        self._header = header
        self._layout = layout
        self._escaped = None
        if layout.escaped:
            line_end = "\r\n" if header.text.endswith("\r\n") else "\n"
            self._escaped = EscapedText(header.delimiter, line_end)
        self._usual_null = escapes.NULL if layout.escaped else ""
        self._nulls = {self._usual_null if layout.null is None else layout.null}
        if layout.escaped:
            self._nulls.add(escapes.NULL)
        columns = {field: name for name in header.names for field in layout.to_fields([name])}
        self._data = columns.get("data", "")
        self._content_type = next((columns[f] for f in columns if _is_content_type(f)), "")
        self._texts = {name for name in header.names if layout.keeps_text(name)}
        """The columns in which a blank text is a value."""
        self.spellings = {
            name: spelling
            for name, spelling in zip(header.names, header.spellings, strict=True)
            if name in self._texts and name != spelling
        }
        """The keys of the data and the metadata that differ from their names in an item."""
        self._has_texts = bool(self._texts or (self._data and self._content_type))
        self.escapes = EscapeCheck(header.delimiter, has_texts=self._has_texts)

    def reopen(self, layout: Layout) -> CsvRows:
        """Return the same table from its first row, with another layout."""
        lines = self.lines.input.open()
        next(islice(lines, self._header.line - 1, None))
        return CsvRows(lines, self._header, layout)

    def check_escapes(self, layout: Layout) -> EscapeCheck:
        """Observe all lines of the table."""
        rows = self.reopen(layout)
        for line in rows.lines:
            rows.escapes.observe(line.decode(errors="replace"))
        return rows.escapes

    def __iter__(self) -> Iterator[Item]:
        lines, names = self.lines, self._header.names
        count = len(names)
        word = self._layout.null or "NULL"
        number = 0
        try:
            for fields, list_quoted in self._split():
                # This object identifies the file, so it never depends on the options.
                row = {name: field for name, field in zip(names, fields, strict=False)
                       if name and field.strip()}  # fmt: skip
                if any(fields[count:]):
                    raise lines.invalid(
                        f"the row has {len(fields)} fields, but the header has {count}"
                    )
                if not row:
                    continue
                if len(fields) < count and not lines.has_line_end:
                    raise lines.truncated_error("its last row is incomplete")
                number += 1
                raw = _encode(row)
                is_escaped = self._escaped is not None and b"\\\\" in raw
                if is_escaped or word in fields or (self._has_texts and len(row) < count):
                    yield Item(number, raw, *self._to_values(fields, list_quoted()))
                else:
                    yield Item(number, raw, raw)
        except csv.Error as error:
            if "unexpected end" in str(error):
                raise lines.truncated_error("a quoted field has no closing quote") from None
            raise lines.invalid(f"this is not a row of CSV: {error}") from None

    def _to_values(self, fields: list[str], quoted: list[bool]) -> tuple[bytes, bytes | None]:
        """Return a row's values, and their second reading if an unquoted NULL may be a text."""
        values: dict[str, str] = {}
        nulls: list[str] = []
        for name, field, is_quoted in zip(self._header.names, fields, quoted, strict=False):
            if not name or (field in self._nulls and not is_quoted):
                continue
            if field == "NULL" and not is_quoted and self._may_be_null():
                nulls.append(name)
            elif field or not is_quoted or self._has_empty_texts():
                values[name] = self._escaped.unescape(field) if self._escaped else field
        has_text_data = not is_json(values.get(self._content_type, "").strip() or JSON)
        texts = self._texts | {self._data} if has_text_data else self._texts
        values = {name: text for name, text in values.items() if text.strip() or name in texts}
        return _encode(values), _encode(values | dict.fromkeys(nulls, "NULL")) if nulls else None

    def _may_be_null(self) -> bool:
        """The `mysql` client writes NULL for a missing value, but never the usual mark."""
        return self._layout.null is None and not (self._escaped and self._has_usual_null)

    def _has_empty_texts(self) -> bool:
        """False if the file's writer has quoted every field, and so its missing values too."""
        if self._escaped or self._layout.null is not None or not self._header.is_quoted:
            return True
        return self._has_usual_null

    @cached_property
    def _has_usual_null(self) -> bool:
        null = self._usual_null
        return any(
            null in fields and (null, False) in zip(fields, list_quoted(), strict=True)
            for fields, list_quoted in self.reopen(self._layout)._split()
        )

    def _split(self) -> Iterator[Fields]:
        texts = map(self.lines.decode, self.lines)
        return (
            self._split_escaped(texts, self._escaped) if self._escaped else self._split_csv(texts)
        )

    def _split_escaped(self, texts: Iterator[str], escaped: EscapedText) -> Iterator[Fields]:
        def list_quoted() -> list[bool]:
            return [bool(escaped.is_enclosed) and field.startswith('"') for field in written]

        for written in escaped.split_rows(texts, LINE_BYTES_MAX):
            fields = written
            if escaped.is_enclosed:
                fields = [field[1:-1] if field.startswith('"') else field for field in written]
            yield fields, list_quoted

    def _split_csv(self, texts: Iterator[str]) -> Iterator[Fields]:
        is_spaced = self._header.is_spaced
        row_lines: list[str] = []

        def collect() -> Iterator[str]:
            for text in texts:
                self.escapes.observe(text)
                row_lines.append(text)
                yield text

        def list_quoted() -> list[bool]:
            return _list_quoted("".join(row_lines), fields, is_spaced=is_spaced)

        # The limit is global in the process.
        csv.field_size_limit(max(csv.field_size_limit(), LINE_BYTES_MAX))
        delimiter = self._header.delimiter
        for fields in csv.reader(
            collect(), delimiter=delimiter, skipinitialspace=is_spaced, strict=True
        ):
            yield fields, list_quoted
            row_lines.clear()


def _is_content_type(field: str) -> bool:
    return normalise_name(field) == "content_type"


def _list_quoted(text: str, fields: list[str], *, is_spaced: bool) -> list[bool]:
    """Tell which fields of a row were in quotes. `csv.QUOTE_NOTNULL` tells only for empty ones."""
    quoted: list[bool] = []
    offset = 0
    for field in fields:
        while is_spaced and text.startswith(" ", offset):
            offset += 1
        is_quoted = text.startswith('"', offset)
        quoted.append(is_quoted)
        offset += len(field) + 1
        if is_quoted:
            offset += 2 + field.count('"')
    return quoted
