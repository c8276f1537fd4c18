"""`Numbers`: keeps the digits of JSON numbers that upcasters only pass on.

Upcasters get plain floats, which every library accepts. A float that is still the same object
afterwards was not computed, so it is written as it was stored: 10.50, not 10.5.
"""

from typing import Any, cast

import msgspec

from pyesdb.model import encoding

_SCALARS = (str, int, type(None), msgspec.Raw)


class Numbers:
    """Decodes one document, and encodes what was made of it."""

    def __init__(self) -> None:
        self._stored: dict[int, tuple[float, str]] = {}
        """By id, the floats that would be written differently; each is kept so its id stays."""

    def decode(self, data: bytes) -> Any:
        """The document, with floats. Raises msgspec.DecodeError."""
        return msgspec.json.Decoder(float_hook=self._float).decode(data)

    def encode(self, document: Any, what: str) -> bytes:
        """Encode a document, with the stored digits of its floats. Raises InvalidEvent."""
        return encoding.encode(self._restored(document, what) if self._stored else document, what)

    def _float(self, text: str) -> float:
        number = float(text)
        if repr(number) != text:
            self._stored[id(number)] = number, text
        return number

    def _restored(self, value: Any, what: str) -> Any:
        if isinstance(value, float):
            stored = self._stored.get(id(value))
            return value if stored is None else msgspec.Raw(stored[1])
        if isinstance(value, _SCALARS):
            return value
        if isinstance(value, dict):
            pairs = cast("dict[Any, Any]", value).items()
            return {key: self._restored(part, what) for key, part in pairs}
        if isinstance(value, (list, tuple)):
            return [self._restored(part, what) for part in cast("list[Any]", value)]
        return self._restored(encoding.to_builtins(value, what), what)
