"""Receives forms: checks their origin, reads their fields, and runs each submission once."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from urllib.parse import parse_qsl
from uuid import UUID

from pyesdb.model.calls.administration import DescribeStore
from pyesdb.model.errors import AccessDenied, ConflictError, RequestError
from pyesdb.model.time_zones import find_time_zone
from pyesdb.server.access.tokens import check_browser
from pyesdb.server.console.routes import ActionForm, ActionResult, Form, View
from pyesdb.server.console.visit import ZONE_FIELD, Visit
from pyesdb.server.gateway.bodies import iter_body_parts, read_body

SMALL_FORM_BYTES = 16 << 10
"""The size limit for forms that need no login."""
FIELDS_MAX = 200
REMEMBERED_S, REMEMBERED_MAX = 60.0, 1_000
KEY = "idempotency_key"
FIELDS_BYTES_MAX = 16 << 10
"""The size limit for the part of an upload that precedes the file's content."""
_BOUNDARY = re.compile(r'multipart/form-data;\s*boundary="?([\w\'()+,./:=?-]{1,70})"?', re.ASCII)
_FIELD = re.compile(rb'; name="(\w+)"[^\r]*\r\n\r\n(.*)', re.DOTALL)


def check_origin(visit: Visit) -> None:
    """Raise AccessDenied unless a page of this server has sent the request.

    The cookie alone does not prove this, because a browser also sends it for other ports' pages.
    """
    headers = dict(visit.request.scope["headers"])
    if b"origin" not in headers:
        raise AccessDenied(
            "The request has no Origin header, so nothing was changed. Send the form from the "
            "console in a browser. Programs use the HTTP API."
        )
    check_browser(headers, None, visit.request.scope["scheme"])


def refuse_cross_origin(visit: Visit) -> None:
    """Raise AccessDenied if the browser reports that another site's page caused the request."""
    if visit.is_cross_origin:
        raise AccessDenied(
            "A page of another site has sent this request, so nothing was done. Use the link or "
            "button in the console."
        )


def check_started_here(visit: Visit) -> None:
    """Raise AccessDenied unless the user followed a console link, or typed the address.

    Call this before costly work or a download. Over plain HTTP a browser does not report the site,
    and another site can hide its Referer, so the request must then have this server's Referer.
    """
    headers = dict(visit.request.scope["headers"])
    if b"sec-fetch-site" in headers:
        refuse_cross_origin(visit)
        return
    headers[b"origin"] = headers.get(b"referer", b"")
    try:
        check_browser(headers, None, visit.request.scope["scheme"])
    except AccessDenied:
        raise AccessDenied(
            "This request did not come from a page of the console, so nothing was done. Use the "
            "link or button in the console."
        ) from None


async def digest_target(visit: Visit, question: ActionForm) -> str:
    """Return a digest of the action's target. The form echoes the digest to reveal changes."""
    incarnation = None
    if visit.store_id and visit.may("read"):  # DescribeStore works even on a failed store
        incarnation = (await visit.handle.administer(DescribeStore(visit.store_id))).incarnation
    elif visit.store_id:
        incarnation = (await visit.handle.backend(visit.store_id)).incarnation
    return sha256(repr((incarnation, question.subject)).encode()).hexdigest()[:32]


async def check_confirmation(visit: Visit, question: ActionForm, form: Form) -> None:
    """Raise if the action's target has changed, or the user mistyped the confirmation name."""
    subject = form.text("subject")  # empty for `ui.post` forms, which skip confirmation
    if subject and subject != await digest_target(visit, question):
        raise ConflictError(
            "This was changed or replaced after you opened the form, so your action was not run. "
            "Read the form again before you confirm it."
        )
    if question.name_to_type and form.text("typed_name") != question.name_to_type:
        raise RequestError(f"Nothing was changed. To confirm, type {question.name_to_type!r}.")


def decode_form(body: bytes) -> dict[str, str]:
    """Return the fields of a form. Converts the browser's CR LF line breaks back to LF."""
    try:
        pairs = parse_qsl(
            body.decode(), keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX
        )
    except ValueError:
        raise RequestError(
            "The form cannot be read, so nothing was changed. Reload the page, and try again."
        ) from None
    return {name: value.replace("\r\n", "\n") for name, value in pairs}


async def read_form(visit: Visit) -> Form:
    """Read the form of an authenticated user."""
    content_type, file = visit.request.headers.get("content-type", ""), None
    if content_type.startswith("multipart/"):
        values, file = await read_upload(content_type, iter_body_parts(visit.request.scope))
        body = repr(values).encode()
    else:
        body = await read_body(visit.request.scope)
        values = await visit.handle.decode(body, decode_form)
    if not values.get(KEY):
        raise RequestError(
            "The form has no idempotency key, so nothing was changed. Reload the page."
        )
    if (zone := values.get(ZONE_FIELD)) and find_time_zone(zone) is None:
        raise RequestError(f"The server does not know the time zone {zone!r:.60}. Use UTC.")
    # The key includes the values, so that an edited form counts as a new submission.
    sender = repr((visit.handle.identity.name, visit.handle.identity.digest, visit.here()))
    key = UUID(bytes=sha256(sender.encode() + body).digest()[:16], version=4)
    return Form(values, visit.zone, key, file)


async def drain_upload(form: Form) -> None:
    """Receive the rest of a refused upload. A browser shows no answer while it is still sending."""
    if form.file is not None:
        with suppress(RequestError):
            async for _ in form.file:
                pass


class RecentSubmissions:
    """Returns the first result when a form is submitted again, as after a double click."""

    def __init__(self) -> None:
        self._tasks: dict[UUID, asyncio.Future[ActionResult | View]] = {}

    async def run_once(
        self, key: UUID, submit: Callable[[], Awaitable[ActionResult | View]]
    ) -> ActionResult | View:
        """Run a submission, unless it is running or has just succeeded.

        A submission outlives its request, because a second click cancels the first request.
        """
        task = self._tasks.get(key)
        if task is None:
            task = self._tasks[key] = asyncio.ensure_future(submit())
            task.add_done_callback(lambda future: self._on_done(key, future))
            if len(self._tasks) > REMEMBERED_MAX:
                del self._tasks[next(iter(self._tasks))]
        return await asyncio.shield(task)

    def _on_done(self, key: UUID, future: asyncio.Future[ActionResult | View]) -> None:
        if future.cancelled() or future.exception() is not None:
            self._tasks.pop(key, None)
        else:
            asyncio.get_running_loop().call_later(REMEMBERED_S, self._tasks.pop, key, None)


async def read_upload(
    content_type: str, body: AsyncIterator[bytes]
) -> tuple[dict[str, str], AsyncIterator[bytes]]:
    """Return the form's fields and file chunks. Parsing and iterating may raise RequestError.

    Browsers send fields in the order of the document, so the file's input must be the last one.
    Avoids Starlette's parser, which needs another dependency and bypasses the disk limits.
    """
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
