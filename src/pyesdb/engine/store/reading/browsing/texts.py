"""Searches events for words and ids. No index helps, so each search has a time limit."""

from contextlib import suppress
from unicodedata import normalize

import msgspec

from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.browsing.bounds import Deadline, scan
from pyesdb.engine.store.reading.browsing.previews import read_previews
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.calls import browsing as b
from pyesdb.model.checks import check_int

_ID_DIGITS_MIN = 8
"""Only words at least this long are matched against ids. Shorter ones would match by chance."""


def text_search(reader: Reader, query: b.TextSearch) -> b.PreviewPage:
    """Answer `TextSearch`."""
    check_int(len(query.words), "The number of words of a search", most=b.WORDS_MAX)
    words = [
        (word, msgspec.json.encode(word).decode()[1:-1], word.replace("-", ""))
        for word in map(_fold_case, query.words)
    ]

    def has_words(position: int) -> bool:
        stream, type_, id_, *contents = reader.all("event_texts", position)[0]
        text = _fold_case("\n".join([stream, type_, *map(_searchable_text, contents)]))
        return all(
            word in text
            or escaped in text
            or (len(digits) >= _ID_DIGITS_MIN and digits in id_.hex())
            for word, escaped, digits in words
        )

    return read_previews(reader, query.within, has_words)


def _fold_case(text: str) -> str:
    return normalize("NFC", text.casefold())


def _searchable_text(content: bytes) -> str:
    """Return bytes as text. JSON with optional escapes is followed by a copy without escapes."""
    if b"\\u" in content or b"\\/" in content:
        with suppress(msgspec.MsgspecError, ValueError, RecursionError):
            content += b"\n" + msgspec.json.encode(msgspec.json.decode(content))
    return content.decode(errors="replace")


def position_of_id(reader: Reader, query: b.PositionOfId) -> int:
    """Answer `PositionOfId`."""
    deadline = Deadline()
    with (
        reader.transaction(),
        scan(reader, "ids_backwards", 1, head(reader) + 1, query.id.bytes) as rows,
    ):
        for position, is_match in rows:
            if is_match:
                return position
            if deadline.has_passed:
                break
    return 0
