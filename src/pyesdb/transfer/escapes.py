r"""The tab-separated text of MySQL and of PostgreSQL's COPY, which escapes values with `\`."""

import csv
import re
from collections.abc import Iterator

_CHARACTERS = {"0": "\0", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_NULLS = "\\N", "NULL"
"""COPY and INTO OUTFILE write the first for a missing value, and the `mysql` client the second."""
_ESCAPE = re.compile(r"\\(.?)", re.DOTALL)
_FIELD = re.compile(r"((?:[^\\\t]++|\\.?)*+)\t", re.DOTALL)
_ONLY_ESCAPES = re.compile(r"(?:[^\\]++|\\[\\0bfnrtvN\t\n])*+")
_QUOTED_FIELD = re.compile(r'(?:^|\t)"[^\t"]+""')
_ONLY_IF_ESCAPED = re.compile(r'\t(?:\\N|NULL)(?:\t|\r?$)|\t\\\\x|[^\\]\\\\"[^,:}\]]')
"""A missing value, a bytea, or a quote within a JSON string."""
ESCAPES_WARNING = (
    "Every backslash in this file forms an escape, as in the output of MySQL or of PostgreSQL's "
    "COPY. If one of these wrote it, import it into a new store with --escaped (escaped=True). "
    "Without that option, the backslashes are stored as they are."
)


def unescape(field: str) -> str | None:
    """Return a field's value, or None if it is missing. Raises ValueError."""
    if field in _NULLS:
        return None
    return _ESCAPE.sub(_to_character, field) if "\\" in field else field


def _to_character(match: re.Match[str]) -> str:
    letter = match[1]
    if letter in ("\\", "\t", "\n"):
        return letter
    if letter not in _CHARACTERS:
        raise ValueError(f"{match[0]} is no escape")
    return _CHARACTERS[letter]


def split_rows(lines: Iterator[str], length_max: int) -> Iterator[list[str]]:
    """Yield each row's fields, still escaped. INTO OUTFILE also escapes real tabs and line ends.

    Raises csv.Error for a row that is too long, or that the end of the file cuts.
    """
    parts: list[str] = []
    length = 0
    for line in lines:
        body = line.removesuffix("\n")
        if (len(body) - len(body.rstrip("\\"))) % 2:
            parts.append(line)
            length += len(line)
            if length > length_max:
                raise csv.Error("it is too long")
            continue
        row = "".join(parts) + body.removesuffix("\r")
        parts.clear()
        length = 0
        yield _FIELD.findall(row + "\t") if "\\\t" in row else row.split("\t")
    if parts:
        raise csv.Error("it ends with a backslash")


class EscapeCheck:
    """Observes the lines of a tab-separated file that is read without `escaped`."""

    def __init__(self, tabs: int = 0) -> None:
        self.tabs = tabs
        """The number of tabs in the header."""
        self._is_continued = False
        self._has_escapes = False
        self._has_proof = False
        self._is_ruled_out = False

    def observe(self, lines: Iterator[str]) -> Iterator[str]:
        """Yield the lines unchanged."""
        for line in lines:
            if not self._is_ruled_out and ("\\" in line or "NULL" in line or self._is_continued):
                self._add(line)
            yield line

    def _add(self, line: str) -> None:
        self._is_ruled_out = not _ONLY_ESCAPES.fullmatch(line) or bool(_QUOTED_FIELD.search(line))
        self._has_escapes |= "\\" in line
        self._has_proof |= bool(_ONLY_IF_ESCAPED.search(line))
        was_continued = self._is_continued
        self._is_continued = line.endswith("\\\n")
        if was_continued or self._is_continued or "\\\t" in line:  # as INTO OUTFILE escapes
            self._has_proof |= line.count("\t") != self.tabs

    @property
    def is_possible(self) -> bool:
        """True if there are backslashes, and all form escapes. A plain file can look the same."""
        return self._has_escapes and not self._is_ruled_out

    @property
    def is_probable(self) -> bool:
        """True if a value makes little sense unless the file is escaped."""
        return self._has_proof and not self._is_ruled_out
