"""The outcomes of commands in the state machine. A refusal is an outcome, not an exception."""

from typing import Any

import msgspec

from pyesdb.model.errors import PyesdbError, error_for
from pyesdb.model.refusals import text_of
from pyesdb.model.versions import decode_expected, version_of


class Appended(msgspec.Struct, frozen=True, array_like=True, tag="a", gc=False):
    """An append's (stream id, count, last version, last position) per stream. -1 means none.

    `duplicate` is set if the result comes from an earlier call. The flag is never recorded.
    """

    results: tuple[tuple[int, int, int, int], ...]
    many: bool = False
    duplicate: bool = False


class AppendedAt(Appended, frozen=True, tag="a"):
    """The answer to an append, with its events' time in microseconds. It is never recorded.

    If `created` is set, the stored events equal the events in the command.
    """

    created: int = 0


class Decided(AppendedAt, frozen=True, tag="a"):
    """The recorded outcome of an append, with its `AppendEvents.target`. 0 means none."""

    target: int = 0


class Done(msgspec.Struct, frozen=True, array_like=True, tag="d"):
    """A command other than an append succeeded; `value` is its result."""

    value: Any = None


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="n"):
    """A refused command, with the code and the fields of its error. Nothing was changed.

    The error's message is built when the error is raised (`model.refusals`).
    """

    code: str
    fields: dict[str, Any] = {}


class _LegacyRefusal(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """A refusal in the first release's format. `message` is ignored."""

    code: str
    message: str
    fields: dict[str, Any] = {}


Outcome = Appended | Done | Refused

encode_outcome = msgspec.msgpack.Encoder().encode
_Stored = Decided | Done | Refused | _LegacyRefusal
_decoder: msgspec.msgpack.Decoder[_Stored] = msgspec.msgpack.Decoder(_Stored)


def decode_outcome(encoded: bytes) -> Outcome:
    """Decode a recorded outcome. Raises msgspec.MsgspecError."""
    outcome = _decoder.decode(encoded)
    if isinstance(outcome, Decided) and not outcome.target:
        return Appended(outcome.results, outcome.many, outcome.duplicate)
    return Refused(outcome.code, outcome.fields) if isinstance(outcome, _LegacyRefusal) else outcome


def error_of(refused: Refused) -> PyesdbError:
    """Convert a refusal into the exception that the API raises."""
    text, fields = text_of(refused.code, refused.fields), dict(refused.fields)
    fields.pop("expires", None)  # only for deduplication
    fields.pop("event_id", None)  # only for the text
    fields.pop("only", None)  # only for the text
    if "expected" in fields:
        fields["expected"] = decode_expected(fields["expected"])
    if "actual" in fields:
        fields["actual"] = version_of(fields["actual"])
    return error_for(refused.code, text, fields)
