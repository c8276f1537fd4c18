"""What an append may expect of a stream, and what a read returns instead of a version."""

from enum import Enum
from typing import Literal


class StreamState(Enum):
    """What an append may expect of a stream, instead of a version."""

    ANY = "any"
    """Append without a check."""
    NO_STREAM = "no_stream"
    """The stream must have no events yet, or must be deleted."""
    EXISTS = "exists"
    """The stream must exist, at any version."""

    __hash__ = object.__hash__  # Enum's own is written in Python, and every append needs it

    def __repr__(self) -> str:
        return f"StreamState.{self.name}"


ExpectedVersion = int | StreamState

StreamVersion = int | Literal[StreamState.NO_STREAM]
