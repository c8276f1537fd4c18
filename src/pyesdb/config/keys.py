"""Sources of keys for encrypted stores: a file, a variable or a function per store.

A source may return several keys for one store, the current one first. So a store can get a new key
while the old one still opens it. Invariants: no key is stored, printed or put into an error. A
store is never left unencrypted because its key could not be read.
"""

import os
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Self

from pyesdb.config.paths import from_home
from pyesdb.model.errors import AccessDenied, InvalidConfig, PyesdbError
from pyesdb.model.keys import KEY_BYTES, Key, parse_key
from pyesdb.model.names import SYSTEM

Look = Callable[[str], object]
_PLACEHOLDER = re.compile(r"\{[^{}]*\}")
_FILE = "the file "
_SOURCES = ("key_file", "key_env", "key")


class KeySource:
    """The keys of the stores of a database. `look(store_id)` returns the raw keys, or None."""

    def __init__(
        self,
        look: Look,
        where: str,
        *,
        required: bool | None = None,
        given: object = None,
        fault: Callable[[], str] = str,
    ) -> None:
        self._look = look
        self._where = where
        self._required = required
        self._given = look if given is None else given
        self.fault = fault
        """Why this source has no key for any store (a typo, a missing directory), or ""."""

    def __eq__(self, other: object) -> bool:
        """Whether both give the same keys. An application may open a database once per request."""
        return isinstance(other, KeySource) and (
            (self._where, bool(self._required)) == (other._where, bool(other._required))
            and bool(self._given == other._given)
        )

    __hash__ = None  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]

    def __repr__(self) -> str:
        return f"<KeySource {self._where}>"

    @classmethod
    def from_config(cls, mapping: Mapping[str, Any]) -> Self:
        """Create the source from the table [encryption]. Raises InvalidConfig.

        One of `key_file` (a path), `key_env` (a variable), `key` (a function of the store id).
        `required` true: no store is created without a key; false: such a store causes no warning.
        """
        for name in mapping:
            if name not in (*_SOURCES, "required"):
                near = get_close_matches(name, (*_SOURCES, "required"), 1, 0.5)
                hint = f": did you mean {near[0]!r}?" if near else ""
                raise InvalidConfig(f"unknown setting {name!r:.60} in encryption{hint}")
        given = [name for name in _SOURCES if name in mapping]
        if len(given) != 1:
            raise InvalidConfig(
                "encryption takes exactly one of key_file, key_env and key, "
                f"not {' and '.join(given) or 'none'}"
            )
        required = mapping.get("required")
        if "required" in mapping and not isinstance(required, bool):
            raise InvalidConfig("encryption.required must be true or false")
        value: Any = mapping[given[0]]
        look, where, fault = _READERS[given[0]](value)
        return cls(look, where, required=required, given=value, fault=fault)

    def keys(self, store_id: str) -> tuple[Key, ...]:
        """The keys of a store, the current one first; empty: it is not encrypted.

        Raises AccessDenied if they cannot be read, InvalidConfig if they are invalid.
        """
        try:
            found = self._look(store_id)
        except PyesdbError:
            raise
        except Exception as error:  # a function of the user may raise anything
            raise AccessDenied(
                f"the key of store {store_id!r} could not be read from {self._where} "
                f"({type(error).__name__}): correct the cause, then try again"
            ) from error
        return _parsed(found, f"the value from {self._where} for store {store_id!r}")

    def places(self) -> tuple[str, ...]:
        """What messages may say of its files."""
        where = self._where.removeprefix(_FILE)
        if where == self._where:
            return ()
        folder = os.path.dirname(where.partition("{store}")[0])
        return str(self._given), where, folder, self._where, _FILE + folder

    def misses(self, store_id: str) -> bool:
        """Whether a store may be unencrypted by mistake.

        It has a key now; or it has none in a file or variable, and no setting marks that as
        intended.
        """
        unsaid = self._required is not False and not callable(self._given)
        return unsaid or bool(self.keys(store_id))

    def for_new(self, store_id: str) -> Key | None:
        """The key for a new store, None for none.

        Raises AccessDenied, and InvalidConfig if this source has no key for any store.
        """
        found = self.keys(store_id)
        if found:
            return found[0]
        if fault := self.fault():
            raise InvalidConfig(f"{fault}; store {store_id!r} was not created")
        if store_id == SYSTEM:
            return None
        missing = f"store {store_id!r} has no key in {self._where}"
        if self._required:
            raise AccessDenied(
                f"{missing}, but encryption is required: create a key with `pyesdb key new`"
            )
        if self._required is None and not callable(self._given):
            warnings.warn(
                f"{missing}, so it is created without encryption; encryption.required = true "
                "refuses that, required = false marks it as intended",
                UserWarning,
                stacklevel=2,
            )
        return None


def _parsed(found: object, where: str) -> tuple[Key, ...]:
    if found is None:
        return ()
    if isinstance(found, (str, bytes, bytearray)):
        return tuple(parse_key(part, where) for part in _parts(found))
    if not isinstance(found, Iterable):
        return (parse_key(found, where),)
    parts: Iterable[object] = found
    return tuple(parse_key(part, where) for part in parts)


def _parts(found: str | bytes | bytearray) -> Iterable[object]:
    """A text may have several keys, separated by white space; 32 bytes are one key."""
    if isinstance(found, str):
        return found.split() or [found]
    given = bytes(found)
    return [given] if len(given) == KEY_BYTES else given.split() or [given]


Reader = tuple[Look, str, Callable[[], str]]


def _unknown_placeholder(pattern: str, known: str, name: str) -> str:
    for found in _PLACEHOLDER.findall(pattern):
        if found != known:
            return (
                f"encryption.{name} has {found}, but only {known} is replaced by the id of a store"
            )
    return ""


def _file(pattern: Any) -> Reader:
    if not isinstance(pattern, (str, os.PathLike)) or not os.fspath(pattern):
        raise InvalidConfig('encryption.key_file must be a path such as "/keys/{store}.key"')
    given = str(os.fspath(pattern))  # type: ignore[arg-type]  # pyright: ignore[reportUnknownArgumentType]
    text = os.path.abspath(from_home(given))

    def look(store_id: str) -> bytes | None:
        try:
            return Path(text.replace("{store}", store_id)).read_bytes()
        except FileNotFoundError:
            return None

    def fault() -> str:
        if wrong := _unknown_placeholder(given, "{store}", "key_file"):
            return wrong
        folder = os.path.dirname(text.partition("{store}")[0])
        if os.path.isdir(folder):
            return ""
        return f"encryption.key_file is {given}, but there is no directory {folder}"

    return look, f"{_FILE}{text}", fault


def _variable(pattern: Any) -> Reader:
    if not isinstance(pattern, str) or not pattern:
        raise InvalidConfig('encryption.key_env must be a name such as "KEY_{STORE}"')

    def look(store_id: str) -> str | None:
        word = store_id.upper().replace("-", "_").replace("$", "_")
        return os.environ.get(pattern.replace("{STORE}", word))

    return (
        look,
        f"the variable {pattern}",
        lambda: _unknown_placeholder(pattern, "{STORE}", "key_env"),
    )


def _function(given: Any) -> Reader:
    if not callable(given):
        raise InvalidConfig("encryption.key must be a function of the store id")
    return given, "the function encryption.key", str


_READERS: dict[str, Callable[[Any], Reader]] = {
    "key_file": _file,
    "key_env": _variable,
    "key": _function,
}
