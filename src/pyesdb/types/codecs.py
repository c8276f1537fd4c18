"""`Codec`: converts one event type between stored data and objects of its class.

Invariants: data that does not fit the class is an error, an old version is never read as the
current one, and a renamed field is never read as its default.
"""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import msgspec

from pyesdb.model.errors import InvalidEvent
from pyesdb.model.event_classes import kind_of, name_of
from pyesdb.model.events import NewEvent, Origin, RecordedEvent, raw_metadata, to_recorded
from pyesdb.model.fingerprints import describe_code, describe_shape, describe_value, digest
from pyesdb.model.formats import encoding
from pyesdb.model.formats.ignored_fields import find_ignored_fields
from pyesdb.model.formats.pydantic_models import build_decoder, supports_by_name
from pyesdb.types.comparing import find_difference
from pyesdb.types.mirrors import build_mirrors
from pyesdb.types.renamed_fields import RenamedField, check_fields
from pyesdb.types.upcasting import Upcaster, upcast_data


class NoCodec(Exception):
    """A class cannot be registered. The message gives the reason."""


class SkippedUpcaster(Exception):
    """An earlier name of a class lacks an upcaster of a newer name."""


class _Metadata(msgspec.Struct):
    """The part of an event's metadata that a codec reads."""

    schema_version: int | msgspec.UnsetType = msgspec.UNSET


_NO_ORIGIN = Origin("", 0)
_metadata_decoder = msgspec.json.Decoder(_Metadata)


def read_schema_version(metadata: bytes) -> int | None:
    """Return the `schema_version` in encoded metadata, or None. Raises InvalidEvent."""
    if b'"schema_version"' not in metadata:
        return None
    try:
        version = _metadata_decoder.decode(metadata).schema_version
    except msgspec.MsgspecError as error:
        raise InvalidEvent(f"schema_version in the metadata is not a version: {error}") from error
    if isinstance(version, msgspec.UnsetType):  # the name occurs, but not as a top-level key
        return None
    if version < 1:
        raise InvalidEvent(f"schema_version in the metadata must be at least 1, not {version}.")
    return version


class Codec:
    """An event type, its class, the current version, and the upcasters from version 1 up to it.

    Raises NoCodec if objects of the class could not be created from stored data. With a
    `refusal`, no event of this type is decoded, for that reason.
    """

    def __init__(
        self,
        name: str,
        cls: type,
        version: int,
        chain: tuple[Upcaster, ...],
        ignore: Collection[str] = (),
        refusal: str = "",
    ) -> None:
        self.name = name
        self.cls = cls
        self.version = version
        self.stamp = encoding.encode({"schema_version": version}, "metadata")
        self._chain = chain
        self._decode = (
            _pydantic_decoder(cls) if kind_of(cls) == "pydantic" else _msgspec_decoder(cls)
        )
        if refusal:
            self._decode = partial(_refuse, refusal)
        self._ignore = ignore
        self._mirrors = build_mirrors(cls, ignore)
        self._mirror = self._mirrors[0] if self._mirrors else None
        """The mirror that has accepted the last event, because the next one is usually similar."""

    def shape(self, *, code: bool) -> str:
        """Return a digest of the version, the class and the upcasters."""
        parts = [str(self.version), describe_shape(self.cls, code=code)]
        parts += map(describe_value, self._chain)
        if code:
            parts.append(describe_code(self.cls, *self._chain))
        return digest(*parts)

    def body(self, event: RecordedEvent) -> object:
        """Decode the event as an object of the class. Raises InvalidEvent with the reason."""
        metadata = event._metadata  # pyright: ignore[reportPrivateUsage]  (a call costs 10 %)
        if metadata != self.stamp and (metadata or self.version != 1):
            stored_version = self._read_version(event, metadata)
            if stored_version < self.version:
                return self._upcast(event, stored_version)
        decode = self._decode  # calling a local name is faster than calling an attribute
        mirror = self._mirror
        try:
            body = decode(event.data)
            if mirror is not None:
                try:
                    mirror(event.data)
                except msgspec.DecodeError:
                    self._check_fields(event.data, body, mirror)
        except Exception as error:  # validators of the user may raise anything
            raise self._read_error(event, self.version, error) from error
        return body

    def _upcast(self, event: RecordedEvent, stored_version: int) -> object:
        try:
            return self._decode(upcast_data(event.data, self._chain, stored_version))
        except Exception as error:  # upcasters and validators of the user may raise anything
            raise self._read_error(event, stored_version, error) from error

    def _check_fields(self, data: bytes, body: object, failed_mirror: object) -> None:
        """Raise RenamedField, unless the other mirror or an exact comparison accepts the data."""
        first, second = self._mirrors
        mirror = second if failed_mirror is first else first
        try:
            mirror(data)
        except msgspec.DecodeError:
            check_fields(data, body, self._decode, self._ignore)
        else:
            self._mirror = mirror

    def list_ignored_fields(self, event: RecordedEvent) -> set[str]:
        """Return the fields that the class ignores after the upcasters, except the declared ones.

        Raises InvalidEvent if the event cannot be decoded for another reason.
        """
        try:
            self.body(event)
        except InvalidEvent as error:
            if not isinstance(error.__cause__, RenamedField):
                raise
        version, data = read_schema_version(raw_metadata(event)) or 1, event.data
        if version < self.version:
            data = upcast_data(data, self._chain, version)
        return find_ignored_fields(data, self._decode).difference(self._ignore)

    def check(self, event: NewEvent, original: object) -> object:
        """Decode a new event, and raise InvalidEvent unless the result matches `original`.

        Checking the class is not enough: only pydantic validates values, and not on assignment.
        For plain data, it is enough that it decodes as the class.
        """
        if original.__class__ is not self.cls:  # plain data, maybe of an older version
            try:
                return self.body(to_recorded(event, _NO_ORIGIN, "", 0, 0, 0))
            except InvalidEvent as error:
                raise self._mismatch_error(event, error.__cause__ or error) from error.__cause__
        try:
            decoded = self._decode(event.data)
        except Exception as error:  # validators of the user may raise anything
            raise self._mismatch_error(event, error) from error
        mismatch = find_difference(decoded, original)
        # ignore a difference if the object was mutated after the NewEvent was created
        if mismatch and encoding.encode_data(original, None)[0] == event.data:
            raise self._append_error(event, mismatch.reason, mismatch.advice)
        return decoded

    def _mismatch_error(self, event: NewEvent, error: BaseException) -> InvalidEvent:
        reason = f"{type(error).__name__}: {error}"
        return self._append_error(event, reason, "set every field to a value of its annotated type")

    def _append_error(self, event: NewEvent, reason: str, advice: str) -> InvalidEvent:
        return InvalidEvent(
            f"The event {event.type!r} would not be read back as the same {name_of(self.cls)} of "
            f"version {self.version} ({reason}); nothing was stored: {advice}",
            type=event.type,
            schema_version=self.version,
        )

    def _read_version(self, event: RecordedEvent, metadata: bytes) -> int:
        try:
            version = read_schema_version(metadata) or 1
        except InvalidEvent as error:
            raise self._read_error(event, None, error) from error
        if version > self.version:
            newer = _invalid_event_error(
                event,
                version,
                f"{_describe(event)} has schema_version {version}, and {name_of(self.cls)} is "
                f"registered at version {self.version}: newer code wrote it; read it with that "
                "code, or register the newer class.",
            )
            newer.retryable = True
            raise newer
        return version

    def _read_error(
        self, event: RecordedEvent, stored_version: int | None, error: Exception
    ) -> InvalidEvent:
        if isinstance(error, (RenamedField, SkippedUpcaster)):  # these have their own advice
            text = f"{_describe(event)} cannot be decoded: {error}."
            return _invalid_event_error(event, stored_version, text)
        reason = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        version = "" if stored_version is None else f" with schema_version {stored_version}"
        return _invalid_event_error(
            event,
            stored_version,
            f"{_describe(event)}{version} cannot be decoded as a {name_of(self.cls)} of version "
            f"{self.version}: {reason.rstrip('.')}. Correct the class or its upcasters; the stored "
            "data is in event.data.",
        )


def no_class_error(event: RecordedEvent) -> InvalidEvent:
    """Build the error for a stored event that `evolve` would not understand."""
    message = f"{_describe(event)} has no class. {advise_on_missing_class(event.type)}"
    error = _invalid_event_error(event, None, message)
    error.retryable = True
    return error


def advise_on_missing_class(name: str) -> str:
    """Return the end of each message about a type that is neither registered nor admitted."""
    return (
        "Nothing was stored. If a newer release wrote it, retry with that release. Otherwise "
        f"register its class, or call EventTypes.untyped({name!r})."
    )


def _refuse(reason: str, _: bytes) -> object:
    raise SkippedUpcaster(reason)


def _describe(event: RecordedEvent) -> str:
    return (
        f"Event {event.type!r} at position {event.position} of store {event.store!r} (stream "
        f"{event.stream!r}, version {event.version})"
    )


def _invalid_event_error(
    event: RecordedEvent, stored_version: int | None, message: str
) -> InvalidEvent:
    return InvalidEvent(
        message,
        store=event.store,
        stream=event.stream,
        version=event.version,
        position=event.position,
        type=event.type,
        schema_version=stored_version,
        created=event.created,
    )


def _pydantic_decoder(cls: Any) -> Callable[[bytes], Any]:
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
    if aliased and not supports_by_name(cls) and not cls.model_config.get("populate_by_name"):
        raise NoCodec(
            f"{name_of(cls)} has aliases ({', '.join(aliased)}) and is stored by field names: set "
            "populate_by_name=True"
        )
    return build_decoder(cls)


def _msgspec_decoder(cls: type) -> Callable[[bytes], object]:
    try:
        msgspec.json.schema(cls, schema_hook=_schema_hook)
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


def _schema_hook(cls: type) -> dict[str, object]:
    if kind_of(cls) != "pydantic":
        raise TypeError(f"it has a field of type {name_of(cls)}, which has no JSON representation")
    return {"type": "object"}
