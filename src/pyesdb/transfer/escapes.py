r"""The text of MySQL and of PostgreSQL's COPY, which escapes values with `\`."""

import csv
import re
from collections.abc import Iterator

NULL = "\\N"
_CHARACTERS = {"0": "\0", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ESCAPE = re.compile(r"\\(.?)", re.DOTALL)
_ENCLOSED = r'"(?:[^\\"]++|\\.)*+"'


class EscapedText:
    """Splits and decodes the rows of one file. MySQL may also enclose its texts in quotes."""

    def __init__(self, delimiter: str, line_end: str) -> None:
        self._delimiter = delimiter
        self._line_end = line_end
        self._literals = {"\\", "\n", delimiter}
        self.is_enclosed: bool | None = None
        """The first row decides: COPY would have written its type without quotes."""
        end = re.escape(delimiter)
        self._field = re.compile(rf"((?:[^\\{end}]++|\\.)*+){end}", re.DOTALL)
        self._enclosed_field = re.compile(rf"({_ENCLOSED}|\\N|[-+.\deE]++){end}", re.DOTALL)

    def split_rows(self, lines: Iterator[str], length_max: int) -> Iterator[list[str]]:
        """Yield each row's fields as they are written. INTO OUTFILE also escapes real line ends.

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
            row = "".join(parts) + line.removesuffix(self._line_end).removesuffix("\n")
            parts.clear()
            length = 0
            if row:
                yield self._split(row)
        if parts:
            raise csv.Error("it ends with a backslash")

    def _split(self, row: str) -> list[str]:
        delimiter = self._delimiter
        if self.is_enclosed is not False:
            fields = self._enclosed_field.findall(row + delimiter)
            fits = delimiter.join(fields) == row
            if fits:
                self.is_enclosed = True
                self._literals.add('"')
                return fields
            if self.is_enclosed:
                raise csv.Error("a text is not enclosed in quotes, as in the first row")
            self.is_enclosed = False
        if f"\\{delimiter}" in row:
            return self._field.findall(row + delimiter)
        return row.split(delimiter)

    def unescape(self, field: str) -> str:
        """Return a field's text. Raises csv.Error."""
        return _ESCAPE.sub(self._to_character, field) if "\\" in field else field

    def _to_character(self, match: re.Match[str]) -> str:
        letter = match[1]
        if letter in self._literals:
            return letter
        if letter not in _CHARACTERS:
            raise csv.Error(f"{match[0]} is no escape, so import the file without --escaped")
        return _CHARACTERS[letter]


class EscapeCheck:
    """Observes the lines of a table that is read as plain CSV, to tell whether it may be escaped.

    With tabs, quotes also have two readings, because COPY leaves them as they are. So have empty
    fields, if they can become texts.
    """

    def __init__(self, delimiter: str = ",", *, has_texts: bool = False) -> None:
        end = re.escape(delimiter)
        signs = r"\\"
        if delimiter == "\t":
            signs += r'|(?:^|\t)"' + (r"|^\t|\t(?:\t|\r?$)" if has_texts else "")
        self._sign = re.compile(signs)
        self._only_escapes = re.compile(rf'(?:[^\\]++|\\[\\0bfnrtvN"\n{end}])*+')
        self._doubled_quote = re.compile(rf'(?:^|{end})"[^{end}"\\]+""')
        self._proof = re.compile(
            rf'{end}\\N(?:{end}|\r?$)|{end}\\\\x|[^\\]\\\\"[^,:}}\]]|[^\\]\\(?:\t|$)'
        )
        """A missing value, a bytea, a quote within a JSON string, or a real tab or line end."""
        self._has_sign = False
        self._has_proof = False
        self._is_ruled_out = False

    def observe(self, line: str) -> None:
        """Add a line."""
        if self._is_ruled_out:
            return
        if '""' in line and self._doubled_quote.search(line):
            self._is_ruled_out = True
        elif self._sign.search(line):
            self._has_sign = True
            self._is_ruled_out = not self._only_escapes.fullmatch(line)
            self._has_proof = self._has_proof or bool(self._proof.search(line))

    @property
    def is_possible(self) -> bool:
        """True if the escaped reading may be valid, and may give other values."""
        return self._has_sign and not self._is_ruled_out

    @property
    def is_probable(self) -> bool:
        """True if a value makes little sense unless the file is escaped."""
        return self._has_proof and not self._is_ruled_out
