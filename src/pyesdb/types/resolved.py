"""`ResolvedTypes`: the registered types of a handle. They never change."""

from collections.abc import Callable
from typing import Any
from uuid import UUID

from pyesdb.model import encoding
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.event_classes import kind_of, name_of, not_an_event, to_event_list
from pyesdb.model.events import NewEvent, RecordedEvent, raw_metadata, source_object, with_metadata
from pyesdb.model.ids import derived_id
from pyesdb.types.codecs import Codec, read_schema_version


class ResolvedTypes:
    """Converts objects into new events, and recorded events into objects."""

    def __init__(self, codecs: list[Codec], carried: Callable[[], object]) -> None:
        self._by_name = {codec.name: codec for codec in codecs}
        self._by_class: dict[type, Codec] = {}
        for codec in codecs:  # a class is appended under its first name
            self._by_class.setdefault(codec.cls, codec)
        self._carried = carried
        self._reduced: object = None
        self._shapes: dict[bool, dict[str, str]] = {}

    # -- reading

    def body(self, event: RecordedEvent) -> Any:
        """Decode the event as its registered class. Return None if its type is not registered."""
        codec = self._by_name.get(event.type)
        return None if codec is None else codec.body(event)

    def view(self, event: RecordedEvent) -> Any:
        """Return the body, or the event itself if its type is not registered."""
        codec = self._by_name.get(event.type)
        return event if codec is None else codec.body(event)

    def names_of(self, cls: type) -> list[str]:
        """Return the event types that are read as this class."""
        return [name for name, codec in self._by_name.items() if codec.cls is cls]

    def shapes(self, *, code: bool) -> dict[str, str]:
        """Return a digest of each type. With `code`, digests also cover the upcasters' code."""
        if code not in self._shapes:
            self._shapes[code] = {n: codec.shape(code=code) for n, codec in self._by_name.items()}
        return self._shapes[code]

    # -- appending

    def new_events(
        self, events: object, stream: object, command_id: object, earlier: int = 0
    ) -> list[NewEvent]:
        """Convert one item or an iterable of NewEvents and registered objects to NewEvents.

        Raises InvalidEvent if anything would be lost or changed when the event is read. With a
        command id, ids of objects are derived from it, so that a repeated call has equal content.
        `earlier` is the number of events before these that the call has for the same stream.
        """
        items = [events] if isinstance(events, NewEvent) else to_event_list(events)
        return [
            self._new_event(item, stream, command_id, n) for n, item in enumerate(items, earlier)
        ]

    def _new_event(self, item: object, stream: object, command_id: object, number: int) -> NewEvent:
        if isinstance(item, NewEvent):
            codec = self._by_name.get(item.type)
            if codec is None:
                return item
            event = self._with_version(item, codec)
            codec.check(event, source_object(event))
            return event
        codec = self._by_class.get(type(item))
        if codec is None:
            raise self._unregistered_error(item)
        id_ = derived_id(command_id, stream, number) if isinstance(command_id, UUID) else None
        event = with_metadata(NewEvent(codec.name, item, id=id_), codec.stamp)
        codec.check(event, item)
        return event

    def _with_version(self, event: NewEvent, codec: Codec) -> NewEvent:
        """Add the version to an event of a registered type. Raises InvalidEvent if unclear.

        Past version 1, plain data must state its version. A guessed version could fail years later.
        """
        metadata = raw_metadata(event)
        stated = read_schema_version(metadata)
        source = source_object(event)
        cls: Any = None if source is None else source.__class__
        if cls is codec.cls:
            if stated is None:
                return with_metadata(event, _add_version(metadata, codec))
            if stated == codec.version:
                return event
            raise InvalidEvent(
                f"The event {event.type!r} was created from a {name_of(codec.cls)}, registered at "
                f"version {codec.version}, but its metadata has schema_version {stated}: remove "
                "schema_version from the metadata."
            )
        if cls is not None and cls in self._by_class:
            raise InvalidEvent(
                f"The event {event.type!r} was created from a {name_of(cls)}, but {event.type!r} "
                f"is registered for {name_of(codec.cls)}: append the object itself, or use the "
                "event type that is registered for its class."
            )
        if cls is not None and (base := self._base_of(cls)):
            raise _subclass_error(cls, base)
        if (stated or 1) > codec.version or (stated is None and codec.version > 1):
            raise InvalidEvent(
                f"Event type {event.type!r} is registered at version {codec.version}, but this "
                "event "
                f"{'has no schema_version' if stated is None else f'has schema_version {stated}'}: "
                f"append a {name_of(codec.cls)}, or set schema_version in the metadata to the "
                f"event's version (1 to {codec.version})."
            )
        return event

    def _unregistered_error(self, item: object) -> InvalidEvent:
        cls = type(item)
        if kind_of(cls) is None:
            return not_an_event(item)
        if base := self._base_of(cls):
            return _subclass_error(cls, base)
        return InvalidEvent(
            f"{name_of(cls)} is not registered: add it to the EventTypes before you open the store "
            f"with them, or append NewEvent({cls.__name__!r}, data)."
        )

    def _base_of(self, cls: type) -> type | None:
        """Return a registered base class of this class."""
        return next((base for base in cls.__mro__[1:] if base in self._by_class), None)

    # -- pickling and copying

    def __reduce__(self) -> Any:
        """Pickle the types of an event by reference: see `types.registry.Carried`."""
        if self._reduced is None:
            self._reduced = self._carried().__reduce__()
        return self._reduced

    def __copy__(self) -> "ResolvedTypes":
        return self

    def __deepcopy__(self, memo: object) -> "ResolvedTypes":
        return self


def _subclass_error(cls: type, base: type) -> InvalidEvent:
    return InvalidEvent(
        f"{name_of(cls)} is not registered, only its base {name_of(base)} is: the fields of the "
        "subclass would be lost when the event is read. Register the subclass too."
    )


def _add_version(metadata: bytes, codec: Codec) -> bytes:
    if not metadata:
        return codec.stamp
    fields = encoding.decode_exactly(metadata, "metadata")
    return encoding.encode({**fields, "schema_version": codec.version}, "metadata")
