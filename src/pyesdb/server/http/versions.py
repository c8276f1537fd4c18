"""Reads a stream's expected version from the field `expected`, or from ETag preconditions."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Annotated, Literal

import msgspec

from pyesdb.model.calls import queries as q
from pyesdb.model.errors import (
    HistoryChanged,
    RequestError,
    StreamDeleted,
    StreamNotFound,
    WrongExpectedVersion,
)
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.model.versions import parse_etag, to_etag
from pyesdb.server.http.fields import Expected, Keyed, doc
from pyesdb.server.http.problems import set_status
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import Failure

ETAG = {"ETag": "The version of the stream, for `If-Match`. A missing stream has none."}
_VERSION_CONFLICTS = WrongExpectedVersion, StreamDeleted, StreamNotFound
PRECONDITION_ERRORS: list[Failure] = [(kind, 412) for kind in (*_VERSION_CONFLICTS, HistoryChanged)]


class Conditional(Keyed, kw_only=True):
    """The headers of a write that depends on the version of a stream."""

    if_match: Annotated[
        str | None,
        doc("The stream must have this ETag. `*`: it must exist."),
    ] = msgspec.field(default=None, name="If-Match")
    if_none_match: Annotated[Literal["*"] | None, doc("The stream must not exist.")] = (
        msgspec.field(default=None, name="If-None-Match")
    )

    async def expected(self, request: Request, expected: Expected | None) -> ExpectedVersion:
        """Return the expected version from the headers, or from the field `expected`."""
        if [expected, self.if_match, self.if_none_match].count(None) < 2:
            raise RequestError(
                "Send only one of `expected`, If-Match and If-None-Match. Nothing was stored."
            )
        if self.if_none_match is not None:
            return StreamState.NO_STREAM
        if self.if_match is None:
            return parse_expected(expected)
        if self.if_match == "*":
            return StreamState.EXISTS
        etag = parse_etag(self.if_match)
        if etag is None:
            raise RequestError(
                f"The header 'If-Match' is invalid: {self.if_match[:80]!r} does not match the form "
                "of an ETag. Send * or one ETag of this stream, with its quotes."
            )
        incarnation, version = etag
        if incarnation != await request.incarnation():
            # A dummy query that needs no read right: raises StoreRemoved if the handle is stale.
            await request.ask(q.CommandOutcome(bytes(16)))
            error = HistoryChanged(
                f"The ETag belongs to another history of store {request.store_id!r}. Nothing was "
                "stored. Read the stream again."
            )
            raise set_status(error, 412)
        return version

    @contextmanager
    def map_conflict_to_412(self) -> Generator[None]:
        """Report a version conflict as 412 if the request sent If-Match or If-None-Match."""
        try:
            yield
        except _VERSION_CONFLICTS as error:
            if self.if_match or self.if_none_match:
                set_status(error, 412)
            raise


def parse_expected(expected: Expected | None) -> ExpectedVersion:
    """Convert the field `expected` to a version or a `StreamState`."""
    return expected if isinstance(expected, int) else StreamState(expected or "any")


async def set_etag(request: Request, version: object) -> None:
    """Add the ETag of a stream to the answer, if the stream has a version."""
    if isinstance(version, int):
        request.answer_headers["etag"] = to_etag(await request.incarnation(), version)
