"""An S3 server in memory, on loopback, whose faults a test chooses. It has one bucket."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from uuid import uuid4

import pytest

from tests.support.s3 import KEY_ID, SECRET, use_dummy_keys


@dataclass
class Request:
    kind: str
    """LIST, DELETE, or else the method."""
    name: str
    query: dict[str, str]
    headers: Message
    body: bytes


class Answer(NamedTuple):
    status: int
    body: bytes = b""
    headers: dict[str, str] = {}  # noqa: RUF012
    sent: int | None = None
    """The connection is closed after this many bytes of the body."""


def refusal(status: int, code: str, message: str = f"Refused {KEY_ID}:{SECRET}") -> Answer:
    body = f"<Error><Code>{code}</Code><Message>{message}</Message><Token>dummy</Token></Error>"
    return Answer(status, body.encode())


class FakeS3(ThreadingHTTPServer):
    daemon_threads, request_queue_size = True, 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.url = f"s3://bucket/shop?endpoint={self.endpoint}&region=us-east-1"
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.intercept: Callable[[Request], Answer | None] = lambda _: None
        """Runs first for each request. It may block, change the request, or replace the answer."""
        self.versioned = self.denies_deletes = False
        self._versions: dict[str, bytes] = {}
        self._uploads: dict[str, dict[int, bytes]] = {}
        self._mutex = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """A client may hang up."""

    def answer(self, request: Request) -> Answer:
        """The answer of a server without faults."""
        with self._mutex:
            return getattr(self, f"_on_{request.kind.lower()}")(request)

    def _on_put(self, request: Request) -> Answer:
        headers = {name: text for name, text in request.headers.items() if "amz-checksum" in name}
        if upload := request.query.get("uploadId"):
            self._uploads[upload][int(request.query["partNumber"])] = request.body
            return Answer(200, headers=headers)
        if request.headers.get("if-none-match") and request.name in self.objects:
            return refusal(412, "PreconditionFailed")
        self.objects[request.name] = request.body
        if self.versioned:
            headers["x-amz-version-id"] = version = uuid4().hex
            self._versions[version] = request.body
        return Answer(200, headers=headers)

    def _on_post(self, request: Request) -> Answer:
        if "uploads" in request.query:
            self._uploads[upload := uuid4().hex] = {}
            return Answer(200, f"<Result><UploadId>{upload}</UploadId></Result>".encode())
        parts = self._uploads.pop(request.query["uploadId"])
        self.objects[request.name] = b"".join(part for _, part in sorted(parts.items()))
        return Answer(200, b'<Result><ETag>"1"</ETag></Result>')

    def _on_delete(self, request: Request) -> Answer:
        rows = ""
        for name in re.findall("<Key>(.*?)</Key>", request.body.decode()):
            if self.denies_deletes:
                rows += f"<Error><Key>{name}</Key><Code>AccessDenied</Code><Message/></Error>"
            else:
                self.objects.pop(name, None)
                rows += f"<Deleted><Key>{name}</Key></Deleted>"
        return Answer(200, f"<DeleteResult>{rows}</DeleteResult>".encode())

    def _on_get(self, request: Request) -> Answer:
        version = request.query.get("versionId")
        content = self._versions.get(version) if version else self.objects.get(request.name)
        if content is None:
            return refusal(404, "NoSuchKey")
        if match := re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("range", "")):
            first, last = int(match[1]), min(int(match[2] or len(content)), len(content) - 1)
            if first > last:
                return refusal(416, "InvalidRange")
            headers = {"Content-Range": f"bytes {first}-{last}/{len(content)}"}
            return Answer(206, content[first : last + 1], headers)
        return Answer(200, content)

    def _on_list(self, request: Request) -> Answer:
        prefix, rows = request.query.get("prefix", ""), set[str]()
        for name in (name for name in self.objects if name.startswith(prefix)):
            folder, slash, _ = name.removeprefix(prefix).partition("/")
            if slash and "delimiter" in request.query:
                rows.add(f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
            else:
                rows.add(
                    f"<Contents><Key>{name}</Key><Size>{len(self.objects[name])}</Size>"
                    "<LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
                )
        return Answer(200, f"<ListBucketResult>{''.join(sorted(rows))}</ListBucketResult>".encode())


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_: object) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Print nothing."""

    def _handle(self) -> None:
        s3, url = self.server, urlsplit(self.path)
        assert isinstance(s3, FakeS3)
        query, size = dict(parse_qsl(url.query, True)), int(self.headers.get("content-length", 0))
        kind = "LIST" if "list-type" in query else "DELETE" if "delete" in query else self.command
        name = unquote(url.path).removeprefix("/bucket").lstrip("/")
        s3.requests.append(
            request := Request(kind, name, query, self.headers, self.rfile.read(size))
        )
        answer = s3.intercept(request) or s3.answer(request)
        self.send_response(answer.status)
        headers = {
            "ETag": '"1"',
            "Last-Modified": "Tue, 01 Jan 2030 00:00:00 GMT",
            **answer.headers,
        }
        for header, text in {"Content-Length": str(len(answer.body)), **headers}.items():
            self.send_header(header, text)
        self.end_headers()
        self.wfile.write(answer.body[: answer.sent])
        self.close_connection = answer.sent is not None

    do_GET = do_PUT = do_POST = do_DELETE = _handle  # noqa: N815


@pytest.fixture
def fake_s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeS3]:
    use_dummy_keys(monkeypatch)
    with closing(FakeS3()) as server:
        yield server
