"""A client of the HTTP API with one connection, from the standard library."""

from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from benchmarks.measuring.work import encode


class HttpClient:
    """Calls one store of the server at `pyesdb://TOKEN@HOST:PORT`."""

    def __init__(self, url: str, store: str) -> None:
        parts = urlsplit(url)
        self._connection = HTTPConnection(parts.hostname or "", parts.port, timeout=60)
        self._path = f"/api/v1/stores/{store}"
        self._headers = {
            "Authorization": f"Bearer {parts.username}",
            "Content-Type": "application/json",
        }

    def append(self, stream: str, events: list[dict[str, object]]) -> None:
        """Append events to a stream."""
        path = f"{self._path}/stream/events?stream={stream}"
        self._call("POST", path, encode({"events": events}))

    def read(self, limit: int) -> None:
        """Read the first events of the store."""
        self._call("GET", f"{self._path}/events?limit={limit}", None)

    def _call(self, method: str, path: str, body: bytes | None) -> bytes:
        self._connection.request(method, path, body, self._headers)
        response = self._connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            raise HTTPException(f"{method} {path}: {response.status} {answer[:200]!r}")
        return answer

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
