"""`Codec`: converts one event type between stored data and objects of its class.

Invariants: data that does not fit the class is an error, and an old version is never read as the
current one.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from pyesdb.model import encoding
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.event_classes import kind_of, name_of
from pyesdb.model.events import NewEvent, Origin, RecordedEvent, raw_metadata, recorded
from pyesdb.model.fingerprints import digest, of_shape, of_value
from pyesdb.model.pydantic_models import reader, reads_names
from pyesdb.types.comparing import difference
from pyesdb.types.numbers import Numbers

Upcaster = Callable[[dict[str, Any]], dict[str, Any]]


class NoCodec(Exception):
    """Why a class cannot be registered."""


class _Known(msgspec.Struct):
    """The part of an event's metadata that a codec reads."""

    schema_version: int | msgspec.UnsetType = msgspec.UNSET


_UNSTORED = Origin("", 0)
_known = msgspec.json.Decoder(_Known)


def version_in(metadata: bytes) -> int | None:
    """The `schema_version` of encoded metadata, None if it has none. Raises InvalidEvent."""
    if b'"schema_version"' not in metadata:
        return None
    try:
        found = _known.decode(metadata).schema_version
    except msgspec.MsgspecError as error:
        raise InvalidEvent(f"schema_version in the metadata is not a version: {error}") from error
    if isinstance(found, msgspec.UnsetType):  # the name occurs somewhere inside
        return None
    if found < 1:
        raise InvalidEvent(f"schema_version in the metadata must be at least 1, not {found}")
    return found


def called(function: Any) -> str:
    """The name of a function, for messages."""
    return str(getattr(function, "__qualname__", repr(function)))


class Codec:
    """An event type, its class, the current version, and the upcasters from version 1 up to it.

    Raises NoCodec if objects of the class could not be created from stored data.
    """

    def __init__(self, name: str, cls: type, version: int, chain: tuple[Upcaster, ...]) -> None:
        self.name = name
        self.cls = cls
        self.version = version
        self.stamp = encoding.encode({"schema_version": version}, "metadata")
        self._chain = chain
        self._decode = _pydantic(cls) if kind_of(cls) == "pydantic" else _msgspec(cls)

    def shape(self, *, code: bool) -> str:
        """A digest of what determines its objects: the class, and the upcasters."""
        chain = (of_value(upcaster, code=code) for upcaster in self._chain)
        return digest(str(self.version), of_shape(self.cls, code=code), *chain)

    def body(self, event: RecordedEvent) -> Any:
        """The event as an object of the class. InvalidEvent names event and reason."""
        metadata = raw_metadata(event)
        if metadata == self.stamp or (not metadata and self.version == 1):
            stored = self.version
        else:
            stored = self._stored(event, metadata)
        try:
            data = event.data
            if stored < self.version:
                data = self._upcasted(data, stored)
            return self._decode(data)
        except Exception as error:  # upcasters and validators of the user may raise anything
            raise self._unreadable(event, stored, error) from error

    def check(self, event: NewEvent, given: Any) -> None:
        """Raise InvalidEvent if the event would not become an object of the class, or one with
        other content than `given`, the object that it was created from.
        """
        if given.__class__ is not self.cls:  # plain data, maybe of an older version
            try:
                self.body(recorded(event, _UNSTORED, "", 0, 0, 0))
            except InvalidEvent as error:
                raise self._unfit(event, error.__cause__ or error) from error.__cause__
            return
        try:
            back = self._decode(event.data)
        except Exception as error:  # validators of the user may raise anything
            raise self._unfit(event, error) from error
        found = difference(back, given)
        # the object of a NewEvent may have changed since; the event has its earlier content
        if found and encoding.encode_data(given, None)[0] == event.data:
            raise self._refused(event, found.reason, found.advice)

    def _unfit(self, event: NewEvent, error: BaseException) -> InvalidEvent:
        reason = f"{type(error).__name__}: {error}"
        return self._refused(event, reason, "set every field to a value of its annotated type")

    def _refused(self, event: NewEvent, reason: str, advice: str) -> InvalidEvent:
        return InvalidEvent(
            f"the event {event.type!r} would not be read back as the same {name_of(self.cls)} of "
            f"version {self.version} ({reason}); nothing was stored: {advice}",
            type=event.type,
            schema_version=self.version,
        )

    def _stored(self, event: RecordedEvent, metadata: bytes) -> int:
        try:
            stored = version_in(metadata) or 1
        except InvalidEvent as error:
            raise self._unreadable(event, None, error) from error
        if stored > self.version:
            raise _invalid(
                event,
                stored,
                f"{_where(event)} has schema_version {stored}, and {name_of(self.cls)} is "
                f"registered at version {self.version}: newer code wrote it; read it with that "
                "code, or register the newer class. The event's data is in event.data",
            )
        return stored

    def _upcasted(self, data: bytes, stored: int) -> bytes:
        """Upcast the data and encode it again, so that decoding treats both alike."""
        numbers = Numbers()
        document: Any = numbers.decode(data)
        if not isinstance(document, dict):
            raise TypeError(f"upcasters take a JSON object, not a {type(document).__name__}")
        for upcaster in self._chain[stored - 1 :]:
            document = upcaster(document)  # pyright: ignore[reportUnknownArgumentType]
            if not isinstance(document, dict):
                what = type(document).__name__
                raise TypeError(f"upcaster {called(upcaster)} returned a {what}, not a dict")
        return numbers.encode(document, "the result of the upcasters")

    def _unreadable(
        self, event: RecordedEvent, stored: int | None, error: Exception
    ) -> InvalidEvent:
        reason = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        version = "" if stored is None else f" with schema_version {stored}"
        return _invalid(
            event,
            stored,
            f"{_where(event)}{version} cannot be decoded as a {name_of(self.cls)} of version "
            f"{self.version}: {reason}. Correct the class or its upcasters; the stored data is in "
            "event.data, and event.json() decodes it without the class",
        )


def _where(event: RecordedEvent) -> str:
    return (
        f"event {event.type!r} at position {event.position} of store {event.store!r} (stream "
        f"{event.stream!r}, version {event.version})"
    )


def _invalid(event: RecordedEvent, stored: int | None, message: str) -> InvalidEvent:
    return InvalidEvent(
        message,
        store=event.store,
        stream=event.stream,
        version=event.version,
        position=event.position,
        type=event.type,
        schema_version=stored,
    )


def _pydantic(cls: Any) -> Callable[[bytes], Any]:
    """A decoder that uses pydantic."""
    if cls.model_config.get("extra") == "forbid" and cls.model_computed_fields:
        computed = ", ".join(cls.model_computed_fields)
        raise NoCodec(
            f"{name_of(cls)} forbids extra fields and stores computed fields ({computed}), so it "
            'could not be read back: allow extra fields (extra="ignore")'
        )
    fields: dict[str, Any] = cls.model_fields
    if lost := [name for name, field in fields.items() if field.exclude and field.is_required()]:
        raise NoCodec(
            f"{name_of(cls)} does not store fields that it requires ({', '.join(lost)}: "
            "exclude=True), so it could not be read back: give each of these fields a default"
        )
    aliased = [name for name, field in fields.items() if field.validation_alias]
    if aliased and not reads_names(cls) and not cls.model_config.get("populate_by_name"):
        raise NoCodec(
            f"{name_of(cls)} has aliases ({', '.join(aliased)}) and is stored by field names: set "
            "populate_by_name=True"
        )
    return reader(cls)


def _msgspec(cls: type) -> Callable[[bytes], Any]:
    try:
        msgspec.json.schema(cls, schema_hook=_schema_of_foreign)
        return msgspec.json.Decoder(cls, dec_hook=encoding.decode_hook).decode
    except Exception as error:  # annotations and default factories may raise anything
        reason = str(error).partition("\n")[0] or type(error).__name__
        if "takes_self" in reason:
            reason = (
                "the default of a field is computed from the instance (`@field.default` or "
                "takes_self=True of attrs). Give the field a plain default, and set it in "
                "__attrs_post_init__"
            )
        raise NoCodec(
            f"objects of {name_of(cls)} cannot be created from stored data: {reason}"
        ) from error


def _schema_of_foreign(cls: type) -> dict[str, Any]:
    if kind_of(cls) != "pydantic":
        raise TypeError(f"it has a field of type {name_of(cls)}, which has no JSON representation")
    return {"type": "object"}
