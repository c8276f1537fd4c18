"""Reads a form with one file (RFC 7578), and passes the file on as it arrives.

Browsers send fields in the order of the document, so the file's input must be the last one.
Avoids Starlette's parser, which needs another dependency and bypasses the disk limits.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

from pyesdb.model.errors import RequestError

FIELDS_BYTES_MAX = 16 << 10
"""The limit for everything before the file's content."""
_BOUNDARY = re.compile(r'multipart/form-data;\s*boundary="?([\w\'()+,./:=?-]{1,70})"?', re.ASCII)
_FIELD = re.compile(rb'; name="(\w+)"[^\r]*\r\n\r\n(.*)', re.DOTALL)


async def read_upload(
    content_type: str, body: AsyncIterator[bytes]
) -> tuple[dict[str, str], AsyncIterator[bytes]]:
    """Return the form's fields and file chunks. Parsing and iterating may raise RequestError."""
    boundary = _BOUNDARY.fullmatch(content_type)
    if boundary is None:
        raise _malformed_error()
    delimiter, received = b"\r\n--" + boundary[1].encode(), b"\r\n"
    async for data in body:
        received += data
        name_at = received.find(b'"; filename="', 0, FIELDS_BYTES_MAX)
        end = received.find(b"\r\n\r\n", name_at, FIELDS_BYTES_MAX)
        if 0 <= name_at < end:
            matches = filter(None, map(_FIELD.search, received[:end].split(delimiter)))
            fields = {match[1].decode(): match[2].decode(errors="replace") for match in matches}
            return fields, _read_file_chunks(received[end + 4 :], body, delimiter + b"--\r\n")
        if len(received) > FIELDS_BYTES_MAX:
            break
    raise _malformed_error()


async def _read_file_chunks(
    pending: bytes, body: AsyncIterator[bytes], ending: bytes
) -> AsyncIterator[bytes]:
    async for data in body:
        pending += data
        yield pending[: -len(ending)]
        pending = pending[-len(ending) :]
    if not pending.endswith(ending):
        raise _malformed_error()
    yield pending.removesuffix(ending)


def _malformed_error() -> RequestError:
    return RequestError(
        "The upload is incomplete or malformed, so nothing was changed. Send the form again."
    )
