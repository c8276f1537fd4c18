"""Preserves the exact digits of JSON numbers that upcasters leave unchanged.

Upcasters get plain floats, which every library accepts. A float that is still the same object
afterwards was not computed, so it is written as it was stored: 10.50, not 10.5.
"""

from typing import Any, cast

import msgspec

from pyesdb.model.formats import encoding

_SCALARS = (str, int, type(None), msgspec.Raw)


class ExactNumberCodec:
    """Decodes one document, and encodes the upcasters' result."""

    def __init__(self) -> None:
        self._originals: dict[int, tuple[float, str]] = {}
        """Floats whose text would change, by `id()`. Holding each float prevents id reuse."""

    def decode(self, data: bytes) -> Any:
        """Decode the document, with plain floats. Raises msgspec.DecodeError."""
        return msgspec.json.Decoder(float_hook=self._parse_float).decode(data)

    def encode(self, document: Any, what: str) -> bytes:
        """Encode a document, with the stored digits of its floats. Raises InvalidEvent."""
        return encoding.encode(
            self._restore_digits(document, what) if self._originals else document, what
        )

    def _parse_float(self, text: str) -> float:
        number = float(text)
        if repr(number) != text:
            self._originals[id(number)] = number, text
        return number

    def _restore_digits(self, value: Any, what: str) -> Any:
        if isinstance(value, float):
            stored = self._originals.get(id(value))
            return value if stored is None else msgspec.Raw(stored[1])
        if isinstance(value, _SCALARS):
            return value
        if isinstance(value, dict):
            pairs = cast("dict[Any, Any]", value).items()
            return {key: self._restore_digits(part, what) for key, part in pairs}
        if isinstance(value, (list, tuple)):
            return [self._restore_digits(part, what) for part in cast("list[Any]", value)]
        return self._restore_digits(encoding.to_builtins(value, what), what)
