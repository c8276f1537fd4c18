"""Azure accepts a batch of deletions as a whole, and gives each part its own status."""

import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import pyesdb
from pyesdb.engine.shipping import bucket
from tests.support.programs import library

DELETED = "202 Accepted"
MISSING = "404 The specified blob does not exist."
DENIED = "403 This request is not authorized to perform this operation using this permission."
IMMUTABLE = "409 This operation is not permitted as the blob is immutable due to a policy."
BUSY = "503 The server is busy."


class Container(ThreadingHTTPServer):
    """Answers only deletions. Each blob has a list of statuses, whose last one is repeated."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Batch)
        self.statuses: dict[str, list[str]] = {}
        self.deleted: set[str] = set()

    def delete_blob(self, name: str) -> str:
        statuses = self.statuses.get(name, [DELETED])
        status = statuses.pop(0) if len(statuses) > 1 else statuses[0]
        if status == DELETED:
            self.deleted.add(name)
        return status

    def delete(self, *names: str) -> None:
        url = f"az://box?account_name=a&endpoint=http://127.0.0.1:{self.server_port}"
        bucket.open_bucket(url).delete(names)


class Batch(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert isinstance(self.server, Container)
        request = self.rfile.read(int(self.headers["content-length"])).decode()
        body = ""
        for number, name in enumerate(re.findall(r"DELETE /+box/([^ ?]+)", request)):
            body += f"--b\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n\r\n"
            body += f"HTTP/1.1 {self.server.delete_blob(name)}\r\nContent-Length: 0\r\n\r\n"
        body += "--b--\r\n"
        self.send_response(202)
        self.send_header("Content-Type", "multipart/mixed; boundary=b")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def container(monkeypatch: pytest.MonkeyPatch) -> Iterator[Container]:
    library("obstore")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "ZHVtbXk=")
    monkeypatch.setattr(bucket, "THROTTLED_S", 0)
    with Container() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("first", [DELETED, MISSING])
@pytest.mark.parametrize(
    ("status", "kind", "text"),
    [
        (DENIED, pyesdb.AccessDenied, r"denies access \(403\).*right to delete"),
        (IMMUTABLE, pyesdb.AccessDenied, r"denies access \(409\).*immutable"),
        (BUSY, pyesdb.Unavailable, r"overloaded or failing \(503\)"),
        ("500 Internal error.", pyesdb.Unavailable, r"overloaded or failing \(500\)"),
    ],
    ids=["denied", "immutable", "busy", "failing"],
)
def test_one_failed_part_fails_the_deletion_with_its_cause(
    container: Container, first: str, status: str, kind: type[Exception], text: str
) -> None:
    container.statuses = {"a": [first], "b": [status]}
    with pytest.raises(kind, match=text):
        container.delete("a", "b", "c")


@pytest.mark.parametrize("statuses", [[MISSING], [BUSY, DELETED]], ids=["missing", "busy once"])
def test_a_missing_or_throttled_part_does_not_fail_the_deletion(
    container: Container, statuses: list[str]
) -> None:
    container.statuses = {"b": list(statuses)}
    container.delete("a", "b", "c")
    assert container.deleted == ({"a", "c"} if statuses == [MISSING] else {"a", "b", "c"})
