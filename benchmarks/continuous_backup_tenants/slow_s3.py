"""Serves a directory as a read-only S3 bucket on loopback, and delays each answer.

    python -m benchmarks.continuous_backup_tenants.slow_s3 DIRECTORY SECONDS

It prints its port. At the end of its input, it prints the number of requests and exits.
"""

import asyncio
import re
import sys
from bisect import bisect_left, bisect_right
from contextlib import suppress
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

_PAGE = 1000
_HEADERS = 'ETag: "1"\r\nLast-Modified: Tue, 01 Jan 2030 00:00:00 GMT\r\n'


class Server:
    """Answers GET, HEAD and listings from memory."""

    def __init__(self, folder: Path, delay_s: float) -> None:
        paths = filter(Path.is_file, folder.rglob("*"))
        self._objects = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
        self._names, self._delay_s = sorted(self._objects), delay_s
        self.requests = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of one connection."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while request := (await reader.readuntil(b"\r\n\r\n")).decode():
                self.requests += 1
                await asyncio.sleep(self._delay_s)
                status, headers, body = self._answer(request)
                head = f"HTTP/1.1 {status} \r\n{headers}Content-Length: {len(body)}\r\n\r\n"
                writer.write(head.encode() + (b"" if request.startswith("HEAD") else body))
        writer.close()

    def _answer(self, request: str) -> tuple[int, str, bytes]:
        url = urlsplit(request.split(maxsplit=2)[1])
        if "list-type" in url.query:
            return 200, "", self._list(dict(parse_qsl(url.query))).encode()
        content = self._objects.get(unquote(url.path).removeprefix("/bucket/"))
        if content is None:
            return 404, "", b"<Error><Code>NoSuchKey</Code></Error>"
        if match := re.search(r"(?i)\nrange: bytes=(\d+)-(\d*)", request):
            first, last = int(match[1]), min(int(match[2] or len(content)), len(content) - 1)
            header = f"Content-Range: bytes {first}-{last}/{len(content)}\r\n"
            return 206, _HEADERS + header, content[first : last + 1]
        return 200, _HEADERS, content

    def _list(self, query: dict[str, str]) -> str:
        prefix = query.get("prefix", "")
        start = bisect_right(self._names, query.get("continuation-token", prefix))
        names = self._names[start : bisect_left(self._names, prefix + "\uffff")]
        if "delimiter" in query:  # a restore lists only the top-level folders in this way
            folders = sorted({name.partition("/")[0] for name in names})
            rows = [f"<CommonPrefixes><Prefix>{one}/</Prefix></CommonPrefixes>" for one in folders]
        else:
            rows = [
                f"<Contents><Key>{name}</Key><Size>{len(self._objects[name])}</Size>"
                "<LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
                for name in names[:_PAGE]
            ]
            if len(names) > _PAGE:
                rows.append(f"<NextContinuationToken>{names[_PAGE - 1]}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"


async def main(folder: str, delay_s: str) -> None:
    """Serve until the end of the input."""
    s3 = Server(Path(folder), float(delay_s))
    listener = await asyncio.start_server(s3.serve, "127.0.0.1", 0)
    print(listener.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)
    listener.close()
    print(s3.requests)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
