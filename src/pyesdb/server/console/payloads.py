"""Formats the data of events. JSON is split into tokens, not decoded, so numbers keep their digits.

Every function accepts truncated data, and invalid data that is labelled as JSON.
"""

import codecs
import json
import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

from markupsafe import Markup, escape

from pyesdb.model.formats.encoding import is_json
from pyesdb.model.wording import printable

FORMATTED_BYTES_MAX = 32 << 10
"""Format at most this many bytes: a whole MiB would take half a second."""
_HEX_BYTES_MAX = _LISTED_BYTES_MAX = 2 << 10
_INDENT_MAX = 16
"""Deeper levels are not indented further. Otherwise the output would grow quadratically."""
_FIELDS_MAX, _VALUE_CHARACTERS_MAX = 8, 48
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+(?:"|\\?\Z)|[{}\[\],:]|[^\s{}\[\],:"]++', re.DOTALL)
_BINARY = bytes([*range(0x09), *range(0x0E, 0x1B)])
"""Bytes that mark data as binary. Searching for each one is faster than using a regex."""


class FormattedData(NamedTuple):
    """Data as HTML for a `<pre>` element, and the number of bytes that the HTML shows."""

    kind: Literal["JSON", "Text", "Binary"]
    html: Markup
    shown: int


def as_text(data: bytes, *, is_whole: bool = True) -> str | None:
    """Decode UTF-8 text. Returns None for other data."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(data, final=is_whole)
    except UnicodeDecodeError:
        return None
    return None if any(byte in data for byte in _BINARY) else text


def format_data(data: bytes, content_type: str, *, raw: bool = False) -> FormattedData:
    """Format the start of the data as highlighted JSON, as plain text, or as a hex dump."""
    start = data[:FORMATTED_BYTES_MAX]
    text = as_text(start, is_whole=len(start) == len(data))
    if text is None:
        start = data[:_HEX_BYTES_MAX]
        lines = [f"{i:04x}  {start[i : i + 12].hex(' ')}" for i in range(0, len(start), 12)]
        return FormattedData("Binary", escape("\n".join(lines)), len(start))
    has_json = is_json(content_type)
    if has_json and not raw:
        html = Markup("".join(_format_json(_TOKEN.findall(text))))
        return FormattedData("JSON", html, len(start))
    lines = [printable(line.expandtabs(4)) for line in text.replace("\r\n", "\n").split("\n")]
    return FormattedData("JSON" if has_json else "Text", escape("\n".join(lines)), len(start))


def _format_json(tokens: list[str]) -> Iterator[str]:
    depth, previous = 0, ""
    for token, following in zip(tokens, [*tokens[1:], ""], strict=False):
        opens, closes = previous in ("{", "["), token in ("}", "]")
        depth = max(0, depth + opens - closes)
        if opens != closes or previous == ",":
            yield "\n" + "  " * min(depth, _INDENT_MAX)
        if token in "{}[],:":
            yield ": " if token == ":" else token
        elif token[0] == '"':
            text = json.dumps(_unquote(token), ensure_ascii=False) if "\\u" in token else token
            css_class = "k" if following == ":" else "s"
            yield f'<span class="{css_class}">{escape(printable(text))}</span>'
        else:
            yield f'<span class="v">{escape(printable(token))}</span>'
        previous = token


def _unquote(token: str) -> str:
    """Decode a JSON string. An invalid or truncated string is returned undecoded."""
    try:
        return json.loads(token) if "\\" in token else token[1:].removesuffix('"')
    except ValueError:
        return token[1:]


def fields(start: bytes, content_type: str, size: int) -> list[tuple[str, str]]:
    """Return the first fields of data for a preview. `start` is the beginning of `size` bytes.

    Values are never truncated, because a truncated number looks like a different number.
    """
    is_whole = len(start) >= size
    text = as_text(start, is_whole=is_whole)
    if text is not None and is_json(content_type) and text.lstrip().startswith("{"):
        short_fields = [
            (name, value)
            for name, value in iter_json_members(text)
            if len(name) + len(value) <= _VALUE_CHARACTERS_MAX
        ]
        return short_fields[:_FIELDS_MAX]
    if text is not None and is_whole and len(text) <= _VALUE_CHARACTERS_MAX:
        return [("", printable(text))]
    return []


def iter_json_members(text: str) -> Iterator[tuple[str, str]]:
    """Yield the complete members of a JSON object. Nested values stay JSON, strings are decoded."""
    depth = 0
    member: list[str] = []
    for token in _TOKEN.findall(text):
        depth -= token in ("}", "]")
        if depth == 0 or (depth == 1 and token == ","):
            if len(member) == 3 and member[2][0] == '"':
                yield (printable(_unquote(member[0])), printable(_unquote(member[2])) or '""')
            elif len(member) >= 3:
                yield printable(_unquote(member[0])), printable("".join(member[2:]))
            member = []
        else:
            member.append(token)
        depth += token in ("{", "[")


def metadata_fields(metadata: bytes) -> list[tuple[str, str]] | None:
    """Return the metadata's name-value pairs, or None if it is too large to list."""
    if len(metadata) > _LISTED_BYTES_MAX:
        return None
    return list(iter_json_members(metadata.decode(errors="replace")))
