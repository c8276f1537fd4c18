"""Posts events to an HTTP endpoint as CloudEvents, signed by the Standard Webhooks scheme.

Invariant: no message contains a secret, or the path or query of the URL, which may be secret too.
"""

import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from urllib.parse import urlsplit

import msgspec

from pyesdb.api.handler_outage import KnownOutage
from pyesdb.model.errors import InvalidConfig
from pyesdb.model.events import RecordedEvent, raw_metadata, to_exact_cloudevent
from pyesdb.model.formats.traceparents import get_trace_context, to_trace_headers
from pyesdb.operations.webhook_connection import ERRORS, Connections, Response
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.spans import webhook_span
from pyesdb.runtime.telemetry.tracing import trace_context

SECRET_BYTES_MIN = 24
"""The shortest secret that Standard Webhooks allows."""
PAUSE_MAX_S = 86_400.0
"""`Retry-After` is capped at this, so that a wrong value cannot stop deliveries forever."""
_BACKOFF = Backoff(1.0, 30.0)
_QUOTED_BYTES = 200
"""At most this much of an error response's body is quoted in the event's reason."""
_OUTAGE_STATUSES = {408, 502, 503, 504}
"""Statuses that concern the endpoint as a whole, and not the event."""


class EndpointDown(KnownOutage):
    """The endpoint is unreachable or overloaded. A consumer treats this error as an outage."""


class EventRefused(Exception):
    """The endpoint did not accept this event."""


class EndpointBusy(EndpointDown):
    """The endpoint has asked for a pause of `pause_s` seconds."""

    def __init__(self, message: str, pause_s: float) -> None:
        super().__init__(message)
        self.pause_s = pause_s


class EndpointGone(EventRefused):
    """Status 410, with which a receiver of Standard Webhooks cancels its subscription."""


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


def build_signature_headers(
    keys: Sequence[bytes], message_id: str, now_s: int, body: bytes
) -> dict[str, str]:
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
            raise _invalid_url_error() from None
        if not is_valid or not re.fullmatch("[!-~]+", url):
            raise _invalid_url_error()
        if "@" in parts.netloc:
            raise InvalidConfig(
                "The endpoint's URL contains credentials, which other users can see in the list of "
                "processes. Remove them, and let the endpoint check the signature."
            )
        self.name = parts.netloc
        default_port = 443 if parts.scheme == "https" else 80
        self._address = host, port or default_port
        self._host = parts.netloc.lower().removesuffix(f":{default_port}")
        self._target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._keys, self._timeout_s = keys, timeout_s
        self._connections = Connections(parts.scheme, *self._address)
        self._backoffs = 0
        self._failures: dict[str, int] = {}
        """The number of consecutive requests that found the endpoint down, by message id."""

    def post(self, event: RecordedEvent, message_id: str) -> None:
        """Post an event. Raises EndpointDown or EventRefused unless the status is 2xx."""
        failures = self._failures.pop(message_id, 0)
        try:
            with webhook_span(*self._address):
                self._post(event, message_id)
        except EndpointBusy:
            self._failures[message_id] = failures
            raise
        except EndpointDown as error:
            self._failures[message_id] = error.failures = failures + 1
            raise

    def _post(self, event: RecordedEvent, message_id: str) -> None:
        body = msgspec.json.encode(to_exact_cloudevent(event))
        headers = build_signature_headers(self._keys, message_id, now_us() // 1_000_000, body)
        headers |= {"content-type": "application/cloudevents+json", "user-agent": "pyesdb"}
        headers |= {"host": self._host, "accept-encoding": "identity"}
        headers |= to_trace_headers(trace_context() or get_trace_context(raw_metadata(event)))
        backoffs = self._backoffs  # so that simultaneous requests double the pause only once
        try:
            response = self._connections.post(self._target, headers, body, self._timeout_s)
        except TimeoutError:
            raise EndpointDown(f"{self.name} did not answer within {self._timeout_s:g} s") from None
        except ERRORS as error:
            raise EndpointDown(f"{self.name} did not answer ({error!r:.200})") from None
        if response.status >= 300:
            raise self._to_error(response, backoffs)
        self._backoffs = 0

    def _to_error(self, response: Response, backoffs: int) -> Exception:
        status = response.status
        if status < 400:
            return EventRefused(f"{self.name} answered {status}: redirects are not followed")
        quoted = " ".join(response.body[:_QUOTED_BYTES].decode(errors="replace").split())
        message = f"{self.name} answered {status}: {quoted}".removesuffix(": ")
        if status == 410:
            return EndpointGone(message)
        pause_s = _parse_retry_after(response.headers)
        if pause_s is None and status != 429:
            return EndpointDown(message) if status in _OUTAGE_STATUSES else EventRefused(message)
        if pause_s is None or pause_s <= 0:
            pause_s, self._backoffs = _BACKOFF.after(backoffs + 1), backoffs + 1
        return EndpointBusy(message, min(pause_s, PAUSE_MAX_S))

    def close(self) -> None:
        """Close the connections."""
        self._connections.close()


def _invalid_url_error() -> InvalidConfig:
    return InvalidConfig(
        "The endpoint's URL must look like https://HOST/PATH or http://HOST:PORT/PATH. "
        "Percent-encode spaces and characters outside ASCII."
    )


def _parse_retry_after(headers: Mapping[str, str]) -> float | None:
    """Return a valid `Retry-After` in seconds. A date is compared with the endpoint's clock."""
    value = headers.get("retry-after", "")
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        return float(value)
    end_s = _parse_date(value)
    now_s = _parse_date(headers.get("date", "")) or now_us() / 1e6
    return None if end_s is None else end_s - now_s


def _parse_date(text: str) -> float | None:
    try:
        fields = parsedate_tz(text)
        return None if fields is None else float(mktime_tz(fields))
    except ValueError, OverflowError:
        return None
