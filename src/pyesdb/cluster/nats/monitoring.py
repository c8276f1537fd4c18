"""Reads the state of a nats-server through its monitoring port on loopback.

The port has no authentication, and it exposes the ids of all stores. The server therefore answers
only under a secret path, which other users of the machine do not know. The ids must stay in the
streams' metadata, because nodes of older releases read them there.
"""

import http.client
import json
from typing import Any, NamedTuple

from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.model.access import Secret

TIMEOUT_S = 5.0
_JSON_STATUSES = http.client.OK, http.client.SERVICE_UNAVAILABLE
"""/healthz reports its errors with the status SERVICE_UNAVAILABLE."""


class Monitor(NamedTuple):
    """The monitoring port of a nats-server."""

    port: int
    base_path: Secret

    def ask(self, path: str) -> dict[str, Any] | None:
        """Fetch the JSON at a path such as /jsz. Return None if the server does not answer."""
        connection = http.client.HTTPConnection(LOOPBACK, self.port, timeout=TIMEOUT_S)
        try:
            connection.request("GET", self.base_path + path)
            answer = connection.getresponse()
            body = json.loads(answer.read()) if answer.status in _JSON_STATUSES else None
        except (OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            connection.close()
        return body if isinstance(body, dict) else None  # pyright: ignore[reportUnknownVariableType]


def streams_in(state: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the streams of all accounts from the answer to /jsz?streams=true."""
    accounts: list[dict[str, Any]] = state.get("account_details") or []
    return [stream for account in accounts for stream in account.get("stream_detail", ())]
