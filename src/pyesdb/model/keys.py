"""Encryption keys: the 32 bytes that encrypt a store's file.

Invariant: a repr, a pickle or an error text never contains key material.
"""

import base64
import secrets
from typing import NoReturn

from pyesdb.model.errors import InvalidConfig

KEY_BYTES = 32
FORMS = "32 bytes, or as text 64 hexadecimal digits or base64 (`pyesdb key new` prints one)"


class Key:
    """Key material. Only `material` returns it."""

    __slots__ = ("_bytes",)

    def __init__(self, material: bytes) -> None:
        self._bytes = material

    @property
    def material(self) -> bytes:
        """The 32 bytes."""
        return self._bytes

    def __repr__(self) -> str:
        return "<Key ***>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A key cannot be pickled.")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Key) and secrets.compare_digest(self._bytes, other._bytes)

    def __hash__(self) -> int:
        return hash(self._bytes)


def new_key() -> str:
    """Generate a random key, as 64 hexadecimal digits."""
    return secrets.token_hex(KEY_BYTES)


def parse_key(value: object, where: str) -> Key:
    """Parse a key. Raises InvalidConfig, which names where the key came from but not the key."""
    if isinstance(value, (bytes, bytearray)):
        raw = bytes(value)
        if len(raw) == KEY_BYTES:
            return Key(raw)
        text = raw.decode("ascii", "replace")
    else:
        text = value if isinstance(value, str) else ""
    material = _decode_key(text.strip())
    if material is None:
        raise InvalidConfig(f"{where} is not a key: a key is {FORMS}")
    return Key(material)


def _decode_key(text: str) -> bytes | None:
    try:
        if len(text) == 2 * KEY_BYTES:
            return bytes.fromhex(text)
        if len(text) in (43, 44):
            unpadded = text.rstrip("=").replace("-", "+").replace("_", "/")
            material = base64.b64decode(unpadded + "=", validate=True)
            return material if len(material) == KEY_BYTES else None
    except ValueError:
        pass
    return None
