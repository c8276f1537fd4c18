"""Upcasts the data of old events, and decides which upcasters apply to a renamed type."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

import msgspec

from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import is_object

Upcaster = Callable[[dict[str, Any]], dict[str, Any]]
_SCALARS = (str, int, type(None), msgspec.Raw)


def upcast_data(data: bytes, chain: tuple[Upcaster, ...], stored_version: int) -> bytes:
    """Upcast the data and encode it again, so that old and current data are decoded alike."""
    numbers = ExactNumberCodec()
    document: object = numbers.decode(data)
    if not is_object(document):
        raise TypeError(f"upcasters take a JSON object, not a {type(document).__name__}")
    for upcaster in chain[stored_version - 1 :]:
        document = upcaster(document)
        if not is_object(document):
            kind = type(document).__name__
            raise TypeError(f"upcaster {get_function_name(upcaster)} returned a {kind}, not a dict")
    return numbers.encode(document, "the result of the upcasters")


def get_function_name(function: object) -> str:
    """Return the name of a function, for messages."""
    return str(getattr(function, "__qualname__", repr(function)))


class ExactNumberCodec:
    """Decodes one document, and encodes the upcasters' result.

    Upcasters get plain floats, which every library accepts. A float that is still the same object
    afterwards was not computed, so it is written as it was stored: 10.50, not 10.5.
    """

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

    def _restore_digits(self, value: object, what: str) -> object:
        if isinstance(value, float):
            stored = self._originals.get(id(value))
            return value if stored is None else msgspec.Raw(stored[1])
        if isinstance(value, _SCALARS):
            return value
        if isinstance(value, Mapping):
            pairs = cast("Mapping[object, object]", value).items()
            return {key: self._restore_digits(part, what) for key, part in pairs}
        if isinstance(value, (list, tuple)):
            return [self._restore_digits(part, what) for part in cast("list[object]", value)]
        return self._restore_digits(encoding.to_builtins(value, what), what)


class Name(NamedTuple):
    """A name of a class, its version, and the upcasters that are registered for it, by version.

    Nothing records how the versions of two names correspond. So an upcaster applies to another name
    only if both are registered at the same version, and never replaces that name's own upcaster. If
    an upcaster skips an earlier name, the events of that name are refused.
    """

    name: str
    version: int
    upcasters: dict[int, Upcaster]


def complete_chain(name: Name, names: list[Name]) -> dict[int, Upcaster]:
    """Return a name's upcasters, completed by the upcasters of its class's other `names`."""
    chain = dict(name.upcasters)
    first_own_version = min(chain, default=name.version)
    for other in (other for other in names if other.version == name.version):
        for start, upcaster in other.upcasters.items():
            if name is not names[0]:
                chain.setdefault(start, upcaster)
            elif start < first_own_version:
                # Refuse such an event: the new name may have started again at version 1.
                chain.setdefault(start, partial(_refuse, name.name, other.name, start))
    return chain


def _refuse(name: str, earlier_name: str, start: int, _: dict[str, object]) -> dict[str, object]:
    raise LookupError(
        f"the upcaster from version {start} is registered only for the earlier name "
        f"{earlier_name!r}, not for {name!r}"
    )


def describe_skipped_upcaster(old: Name, names: list[Name]) -> str:
    """Say which upcaster of a newer name does not apply to this name. "" if all of them do."""
    applied_upcasters = complete_chain(old, names).values()
    skipped = [
        (new, start)
        for new in names[: names.index(old)]
        for start, upcaster in sorted(new.upcasters.items())
        if upcaster not in applied_upcasters
    ]
    if not skipped:
        return ""
    new, start = skipped[0]
    advice = f"Register {old.name!r} with version={new.version}, too"
    if start < old.version:  # the two names count their versions differently
        advice = (
            f"Register {old.name!r} with version={old.version + 1}, and decorate that function "
            f"with upcast({old.name!r}, from_version={old.version})"
        )
    return (
        f"it would be read without the upcaster {get_function_name(new.upcasters[start])} of "
        f"{new.name!r} from version {start}. {advice}"
    )
