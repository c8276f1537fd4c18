"""A store's registered types. The `types` package is imported only if a store uses types."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from pyesdb.model.appends import EventEncoder
from pyesdb.model.events import BodyDecoder

if TYPE_CHECKING:
    from pyesdb.types.registry import EventTypes


class Types(EventEncoder, BodyDecoder, Protocol):
    """Registered types, which convert objects to new events and stored events to objects."""

    def shapes(self, *, code: bool) -> Mapping[str, str]:
        """Return a digest of each type. With `code`, digests also cover the upcasters' code."""
        ...


def resolve_types(types: "EventTypes | None") -> Types | None:
    """Resolve the types registered so far. Raises a RequestError that lists all their problems."""
    if types is None:
        return None
    from pyesdb.types.registry import resolve

    return resolve(types)
