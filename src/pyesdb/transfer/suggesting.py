"""Adds the options that a refused table lacks to its error, after trying them on a sample."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import msgspec

from pyesdb.model.error_text import argument, to_message
from pyesdb.transfer.cells import COLUMNS_MAX, ROW_ERRORS, Cells, Item, Read, get_no_id
from pyesdb.transfer.errors import InvalidExport
from pyesdb.transfer.export_format import LINE_BYTES_MAX, decode_fields
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.obstacles import Obstacles
from pyesdb.transfer.order import OrderCheck

_SAMPLE_ROWS = 1_000
"""So many rows are searched for obstacles. Later rows count only if they have a new key."""


_UNESCAPED = argument("escaped=False", "--no-escaped")
ESCAPES_CHOICE = (
    "If MySQL or PostgreSQL's COPY wrote the file as escaped text, add "
    + argument("escaped=True", "--escaped")
    + ". If it is plain CSV, add "
    + _UNESCAPED
    + "."
)
_PROBABLY_ESCAPED = (
    "The values are probably escaped, as MySQL and PostgreSQL's COPY write them. If the file is "
    "plain CSV, use " + _UNESCAPED + " instead."
)


def to_null_choice(layout: Layout) -> str:
    """Return the options that decide what an unquoted NULL is."""
    null = "\\N" if layout.escaped else ""
    missing = argument("null='NULL'", "--null NULL")
    text = argument(f"null={null!r}", f"--null '{null}'")
    return (
        "If an unquoted NULL is a missing value, add "
        + missing
        + ". If it is a text, add "
        + text
        + "."
    )


class Sample:
    """Some rows of a refused file, each with its line, and the names of all columns."""

    def __init__(self, columns: list[str], *, is_csv: bool) -> None:
        self._names = dict.fromkeys(columns)
        self._is_csv = is_csv
        self._rows: list[tuple[int, bytes]] = []
        self._size = 0
        self._has_nulls = False

    def read(self, rows: Iterator[tuple[int, Item]]) -> None:
        """Add rows, each with its line."""
        for line, item in rows:
            raw = item.values
            self._has_nulls = self._has_nulls or item.with_null_texts is not None
            try:
                names = decode_fields(raw).keys()
            except ROW_ERRORS:
                continue
            if len(names) > COLUMNS_MAX:
                continue
            has_new_key = len(self._names) < COLUMNS_MAX and not names <= self._names.keys()
            if has_new_key:
                self._names |= dict.fromkeys(names)
            has_room = len(self._rows) < _SAMPLE_ROWS and self._size < LINE_BYTES_MAX
            if has_room or (has_new_key and self._size < 4 * LINE_BYTES_MAX):
                self._rows.append((line, raw))
                self._size += len(raw)

    def find_obstacles(self, layout: Layout) -> Obstacles:
        """Return what these rows need in addition to a layout."""
        rows = [Cells(msgspec.json.encode(layout.decode(raw)), get_no_id) for _, raw in self._rows]
        return Obstacles(layout, list(self._names), rows, is_csv=self._is_csv)

    def suggest(
        self,
        error: InvalidExport,
        layout: Layout,
        build_reader: Callable[[Layout], Read],
        *,
        is_escaped: bool = False,
        may_be_escaped: Callable[[Layout], bool] = lambda _: False,
    ) -> None:
        """Add the options to an error, and the problems that they would not solve."""
        options: dict[str, object] = {}
        texts: list[str] = []
        if is_escaped:
            options["escaped"] = True
            texts.append(_PROBABLY_ESCAPED)
        obstacles = self.find_obstacles(layout.extend(options))
        options |= obstacles.options
        if not is_escaped and may_be_escaped(obstacles.layout):
            texts.append(ESCAPES_CHOICE)
        if self._has_nulls:
            texts.append(to_null_choice(obstacles.layout))
        if options:
            problems = self._try_layout(obstacles.layout, build_reader)
            if any(to_message(problem).get("ignore_column") for problem in problems):
                ignored = obstacles.options.get("ignore_columns", [])
                options["ignore_columns"] = [*ignored, obstacles.layout.column_of("version")]
            error.suggest(texts + obstacles.texts + problems, options)

    def _try_layout(self, layout: Layout, build_reader: Callable[[Layout], Read]) -> list[str]:
        """Return the first problem of each kind."""
        problems: dict[str, str] = {}
        with suppress(InvalidExport), closing(OrderCheck(layout)) as order:
            read = build_reader(layout)
            for line, raw in self._rows:
                try:
                    order.add(read(raw, get_no_id), line)
                except ROW_ERRORS as error:
                    kind = str(error)[:8]
                    text = f"Correct line {line}: " + to_message(error)
                    problems.setdefault(kind, text if text.endswith(".") else text + ".")
        return list(problems.values())[:5]
