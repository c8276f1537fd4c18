"""Explains malformed JSON, and escapes Unicode line separators."""

import codecs
import re

from pyesdb.model.patterns import compile_lazily

_SEPARATORS = [(chr(code).encode(), b"\\u%04x" % code) for code in (0x85, 0x2028, 0x2029)]
_OFFSET = compile_lazily(r"\(byte (\d+)\)")
_CONTROL = compile_lazily(rb"[\x00-\x1f]")
_SURROGATE_PAIR = compile_lazily(rb"\\ud[89ab]..\\ud[c-f]..", re.IGNORECASE)
_SURROGATE = compile_lazily(rb"\\ud[89a-f][0-9a-f]{2}", re.IGNORECASE)
_SEARCHED_BYTES = 1 << 20
"""Search at most this many bytes for a surrogate, because the search blocks other threads."""
_BAD_PREFIXES = {
    (codecs.BOM_UTF8,): "it begins with a byte order mark (BOM)",
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "it is encoded in UTF-32 instead of UTF-8",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "it is encoded in UTF-16 instead of UTF-8",
    (b"\x1f\x8b",): "it is compressed with gzip",
}
_TOKENS = {
    (b"NaN",): "NaN is not a JSON number: use null or a text",
    (b"-Infinity",): "-Infinity is not a JSON number: use null or a text",
    (b"Infinity",): "Infinity is not a JSON number: use null or a text",
    (b"'", "\u201c".encode(), "\u201e".encode()): "JSON needs straight double quotes",
    (b"//", b"/*"): "JSON has no comments",
    ("\u00a0".encode(),): "there is a no-break space",
    (codecs.BOM_UTF8,): "there is a byte order mark (BOM)",
}


def escape_separators(text: bytes) -> bytes:
    """Escape U+0085, U+2028 and U+2029, at which some readers end a line.

    These characters occur only inside JSON strings, so the decoded value is unchanged.
    """
    if not text.isascii():
        for character, escape in _SEPARATORS:
            text = text.replace(character, escape)
    return text


def explain_malformed(text: bytes, error: Exception) -> str:
    """Return why msgspec has refused `text`. Usually msgspec only says "invalid character"."""
    if cause := _find_encoding_problem(text):
        return cause
    if offset := _OFFSET.search(str(error)):
        at = int(offset[1])
        if "invalid character" in str(error) and _CONTROL.search(text, at - 1, at + 1):
            before = text[:at].replace(b"\\\\", b"").replace(b'\\"', b"")
            if before.count(b'"') % 2:
                return f"a string has an unescaped line break or control character (byte {at})"
        at -= text[at - 1 : at] == b"-"  # msgspec has already read the sign
        for tokens, cause in _TOKENS.items():
            if text.startswith(tokens, at):
                return f"{cause} (byte {at})"
    unpaired = _SURROGATE_PAIR.sub(b"", text[:_SEARCHED_BYTES].replace(b"\\\\", b""))
    if half := _SURROGATE.search(unpaired):
        return f"{half[0].decode()} is half of a surrogate pair, as in text cut inside an emoji"
    return str(error)


def _find_encoding_problem(text: bytes) -> str | None:
    for beginnings, cause in _BAD_PREFIXES.items():
        if text.startswith(beginnings):
            return cause
    if b"\0" in text[:2]:
        return "it has zero bytes, like UTF-16 or binary data"
    try:
        text.decode()
    except UnicodeDecodeError as error:
        return (
            f"byte {error.start} (0x{text[error.start]:02x}) is not UTF-8, so the encoding may be "
            "Latin-1 or Windows-1252"
        )
    return None
