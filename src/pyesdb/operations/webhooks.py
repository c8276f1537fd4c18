"""Posts events to an HTTP endpoint as CloudEvents, signed by the Standard Webhooks scheme.

Invariant: no message contains a secret, or the path or query of the URL, which may be secret too.
"""

import hmac
import http.client
import re
import socket
import ssl
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from typing import cast
from urllib.parse import urlsplit

import msgspec

from pyesdb.api.handler_outage import KnownOutage
from pyesdb.model.errors import InvalidConfig
from pyesdb.model.events import RecordedEvent, exact_cloudevent
from pyesdb.telemetry.clock import now_us

SECRET_BYTES_MIN = 24
"""The scheme's lower bound."""
ANSWER_BYTES_MAX = 64 << 10
"""How much of an answer's body is read. After a longer body, the connection is closed."""
_QUOTED_BYTES = 200
"""How much of a refusal's body becomes part of the event's reason."""
_DOWN = {408, 429, 502, 503, 504}
"""Statuses that concern the endpoint as a whole, and not the event."""


class EndpointDown(KnownOutage):
    """The endpoint is unreachable or overloaded. A consumer treats this error as an outage."""


class EventRefused(Exception):
    """The endpoint did not accept this event."""


def parse_secrets(text: str, origin: str) -> list[bytes]:
    """Return the keys of one or more secrets like `whsec_BASE64`. Raises InvalidConfig."""
    try:
        keys = [b64decode(word.removeprefix("whsec_"), validate=True) for word in text.split()]
    except ValueError:
        keys = []
    if not keys or min(map(len, keys)) < SECRET_BYTES_MIN:
        raise InvalidConfig(
            f"The secret in {origin} must be whsec_ followed by at least {SECRET_BYTES_MIN} random "
            "bytes in base64. Create one with `echo whsec_$(openssl rand -base64 32)`."
        )
    return keys


def signed(keys: Sequence[bytes], message_id: str, now_s: int, body: bytes) -> dict[str, str]:
    """Return the headers that sign a body, with one signature for each key."""
    content = f"{message_id}.{now_s}.".encode() + body
    signatures = (b64encode(hmac.digest(key, content, "sha256")).decode() for key in keys)
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(now_s),
        "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
    }


class Endpoint:
    """An HTTP endpoint that receives events. Threads may share it."""

    def __init__(self, url: str, keys: Sequence[bytes], timeout_s: float) -> None:
        """Raises InvalidConfig for a URL that cannot be used."""
        try:
            parts = urlsplit(url)
            host, port = parts.hostname or "", parts.port
            host.encode("idna")
            is_valid = bool(host) and port != 0 and parts.scheme in ("http", "https")
        except ValueError:
            raise _invalid_url() from None
        if not is_valid or not re.fullmatch("[!-~]+", url):
            raise _invalid_url()
        if "@" in parts.netloc:
            raise InvalidConfig(
                "The endpoint's URL contains credentials, which other users can see in the list of "
                "processes. Remove them, and let the endpoint check the signature."
            )
        self.name = parts.netloc
        self._tls = ssl.create_default_context() if parts.scheme == "https" else None
        self._address = host, port or (443 if self._tls else 80)
        self._target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._keys, self._timeout_s = keys, timeout_s
        self._idle: list[http.client.HTTPConnection] = []
        self._failures: dict[str, int] = {}
        """By message id: how many requests in a row have found the endpoint down."""

    def post(self, event: RecordedEvent, message_id: str) -> None:
        """Post an event. Raises EndpointDown or EventRefused unless the status is 2xx."""
        failures = self._failures.pop(message_id, 0)
        try:
            self._post(event, message_id)
        except EndpointDown as error:
            self._failures[message_id] = error.failures = failures + 1
            raise

    def _post(self, event: RecordedEvent, message_id: str) -> None:
        body = msgspec.json.encode(exact_cloudevent(event))
        end = time.monotonic() + self._timeout_s
        headers = signed(self._keys, message_id, now_us() // 1_000_000, body)
        headers |= {"content-type": "application/cloudevents+json", "user-agent": "pyesdb"}
        try:
            status, text = self._send(headers, body, end)
        except (OSError, http.client.HTTPException) as error:
            late = time.monotonic() >= end
            why = f"within {self._timeout_s:g} s" if late else f"({error!r:.200})"
            raise EndpointDown(f"{self.name} did not answer {why}") from None
        if not 200 <= status < 300:
            quoted = " ".join(text[:_QUOTED_BYTES].decode(errors="replace").split())
            detail = "redirects are not followed" if 300 <= status < 400 else quoted
            kind = EndpointDown if status in _DOWN else EventRefused
            raise kind(f"{self.name} answered {status}: {detail}".removesuffix(": "))

    def _send(self, headers: dict[str, str], body: bytes, end: float) -> tuple[int, bytes]:
        # there may be no idle connection, or the endpoint may have closed it
        with suppress(IndexError, ConnectionError, ssl.SSLError):
            return self._exchange(self._idle.pop(), headers, body, end)
        if (left_s := end - time.monotonic()) <= 0:
            raise TimeoutError
        connection = (
            http.client.HTTPSConnection(*self._address, timeout=left_s, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(*self._address, timeout=left_s)
        )
        return self._exchange(connection, headers, body, end)

    def _exchange(
        self,
        connection: http.client.HTTPConnection,
        headers: dict[str, str],
        body: bytes,
        end: float,
    ) -> tuple[int, bytes]:
        """Return the status and the start of the answer. Keep the connection if it is reusable."""
        reusable = False
        try:
            if connection.sock is None:
                connection.connect()
            with _cut_at(end, cast(socket.socket, connection.sock)):
                connection.request("POST", self._target, body, headers)
                with connection.getresponse() as answer:
                    text = b""
                    with suppress(OSError, http.client.HTTPException):  # the status is what counts
                        text = answer.read(ANSWER_BYTES_MAX)
                        # after a 1xx, the next request would receive the final answer of this one
                        reusable = answer.isclosed() and answer.status >= 200
                    return answer.status, text
        finally:
            if reusable:
                self._idle.append(connection)
            else:
                connection.close()

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()


def _invalid_url() -> InvalidConfig:
    return InvalidConfig(
        "The endpoint's URL must look like https://HOST/PATH or http://HOST:PORT/PATH. "
        "Percent-encode spaces and characters outside ASCII."
    )


@contextmanager
def _cut_at(end: float, connection: socket.socket) -> Generator[None]:
    """Shut a socket down at a deadline. Its own timeout would start again with each byte."""

    def cut() -> None:
        with suppress(OSError):
            socket.socket.shutdown(connection, socket.SHUT_RDWR)  # below TLS, which is in use

    connection.settimeout(None)
    timer = threading.Timer(end - time.monotonic(), cut)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
