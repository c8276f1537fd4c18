"""`StreamState`, which appends and reads use in place of a version number."""

from enum import Enum
from typing import Literal


class StreamState(Enum):
    """A state that an append can expect of a stream, instead of an exact version."""

    ANY = "any"
    """Append without a check."""
    NO_STREAM = "no_stream"
    """The stream must have no events yet, or must be deleted."""
    EXISTS = "exists"
    """The stream must exist, at any version."""

    __hash__ = object.__hash__  # Enum's hash is slow, and every append needs it

    def __repr__(self) -> str:
        return f"StreamState.{self.name}"


ExpectedVersion = int | StreamState

StreamVersion = int | Literal[StreamState.NO_STREAM]
