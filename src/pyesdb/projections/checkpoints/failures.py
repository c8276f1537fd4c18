"""The failure that blocks a checkpoint. It is recorded in the row, for other processes.

A failure includes the state of the row when it occurred, and counts only for that state. A worker
that has not noticed the table's migration yet moves the checkpoint without clearing the failure.
This module performs no I/O.
"""

from typing import Literal

import msgspec

import pyesdb
from pyesdb.model.access import mask_secrets
from pyesdb.model.losses import to_status_text
from pyesdb.projections.checkpoints.skips import Skip
from pyesdb.projections.errors import HandlerFailed, RebuildRefused
from pyesdb.projections.read_models.interface import is_outage

ERROR_CHARS = 2_000
"""Longer error messages are truncated, because the row is read in each transaction."""

FailureKind = Literal["events", "setup", "lost"]
"""A batch has failed; `setup` has failed; or the store lacks events that were projected."""


class KnownFailure(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error, and the checkpoint's position when it occurred."""

    kind: str
    error: str
    position: int
    owner: str | None = None
    """Set only for lost events, because a rebuild changes the owner but maybe not the position."""
    successor: str = ""
    """The projection that has taken the store's rows over, probably after a rename. The kind is
    then "lost", because the projection stops in the same way."""
    event: Skip | None = None
    """The event that an operator may skip."""


_decode = msgspec.json.Decoder(KnownFailure).decode


def decode_failure(text: str, position: int, owner: str) -> KnownFailure | None:
    """Decode the column `failure`. Returns None if it belongs to an earlier state of the row."""
    failure = _decode(text)
    return failure if failure.position == position and failure.owner in (None, owner) else None


def encode_failure(failure: KnownFailure | None) -> str | None:
    """Encode the column `failure`. JSON escapes NUL, which PostgreSQL refuses in a text."""
    return None if failure is None else msgspec.json.encode(failure).decode()


def describe_error(error: BaseException) -> str:
    """Return an error's type and text for operators, without secrets or lone surrogates."""
    text = mask_secrets(f"{type(error).__name__}: {to_status_text(error)}")
    return text[:ERROR_CHARS].encode(errors="replace").decode()


def to_failure(
    kind: FailureKind, error: BaseException, position: int, owner: str, *, is_deferred: bool = False
) -> KnownFailure:
    """Build the failure of a row with this position and owner. For `is_deferred`, see `Skip`."""
    text = describe_error(error)
    event = to_skip(error, is_deferred=is_deferred)
    return KnownFailure(kind, text, position, owner if kind == "lost" else None, event=event)


def to_skip(error: BaseException, *, is_deferred: bool = False) -> Skip | None:
    """Return the record of the event that has caused an error, if there is one."""
    if not isinstance(error, HandlerFailed) or is_outage(error):
        return None
    return Skip(error.position, error.event.id.hex, is_deferred)


def is_worth_recording(error: BaseException) -> bool:
    """False for errors of the store, and for refusals that any process can detect by itself."""
    is_own = isinstance(error, (HandlerFailed, RebuildRefused, pyesdb.RequestError))
    return is_own or not isinstance(error, pyesdb.PyesdbError)
