"""Reads the state of a nats-server through its monitoring port on loopback.

The port has no authentication, and it exposes the ids of all stores. The server therefore answers
only under a secret path, which other users of the machine do not know. The ids must stay in the
streams' metadata, because the nodes read them there.
"""

import http.client
import json
from typing import NamedTuple

import msgspec

from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.replies import to_reply
from pyesdb.model.access import Secret
from pyesdb.model.errors import Unavailable

TIMEOUT_S = 5.0
_JSON_STATUSES = http.client.OK, http.client.SERVICE_UNAVAILABLE
"""/healthz reports its errors with the status SERVICE_UNAVAILABLE."""


class Monitor(NamedTuple):
    """The monitoring port of a nats-server."""

    port: int
    base_path: Secret

    def ask(self, path: str) -> dict[str, object] | None:
        """Fetch the JSON at a path such as /jsz. Return None if the server does not answer."""
        connection = http.client.HTTPConnection(LOOPBACK, self.port, timeout=TIMEOUT_S)
        try:
            connection.request("GET", self.base_path + path)
            answer = connection.getresponse()
            if answer.status not in _JSON_STATUSES:
                return None
            body = json.loads(answer.read())
            return msgspec.convert(body, dict[str, object])
        except OSError, http.client.HTTPException, ValueError, msgspec.ValidationError:
            return None
        finally:
            connection.close()

    def read[R](self, path: str, kind: type[R]) -> R | None:
        """Fetch a path as one of the `replies`. Return None if the server does not answer."""
        answer = self.ask(path)
        try:
            return None if answer is None else to_reply(answer, kind)
        except Unavailable:
            return None
