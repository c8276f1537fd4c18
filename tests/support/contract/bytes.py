"""A kind of target: everything that the public classes send, and every answer, passes as bytes.

It wraps the backend of a directory as a client and a server would: what cannot be sent, or arrives
changed, fails the test of the contract that uses it.
"""

from __future__ import annotations

from typing import Any

import pyesdb
from pyesdb.embedded.database import open_directory
from pyesdb.model import queries as q
from pyesdb.model.events import Origin
from pyesdb.wire import codec


class Wrapped:
    """An object of a backend, of which some methods are replaced."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def __str__(self) -> str:
        return str(self._inner)


class BytesStore(Wrapped):
    def __init__(self, inner: Any, types: Any) -> None:
        super().__init__(inner)
        self._origin = Origin(inner.store_id, inner.incarnation, types)

    def submit(self, command: Any, timeout_s: float | None = None) -> Any:
        sent = codec.decode_command(codec.encode_command(command))
        assert sent == command
        outcome = self._inner.submit(sent, timeout_s)
        return codec.decode_outcome(codec.encode_outcome(outcome))

    def post(self, command: Any, on_answer: Any) -> None:
        self._inner.post(codec.decode_command(codec.encode_command(command)), on_answer)

    def ask(self, query: Any, timeout_s: float | None = None) -> Any:
        sent = codec.decode_query(codec.encode_query(query))
        assert sent == query
        return codec.decode_answer(query, codec.encode_answer(self._inner.ask(sent)), self._origin)

    def read(self, query: Any) -> PagedRead:
        return PagedRead(self, query)

    def run(self, job: Any, on_progress: Any) -> Any:
        found = self._inner.run(codec.decode_job(codec.encode_job(job)), on_progress)
        return codec.decode_answer(job, codec.encode_answer(found), self._origin)


class PagedRead:
    """A read whose pages are queries of their own."""

    def __init__(self, store: BytesStore, query: Any) -> None:
        self._store = store
        self._query = query
        self.over = query.limit == 0
        self._page: Any = None

    @property
    def version(self) -> Any:
        return self._page.version

    @property
    def head(self) -> int:
        return self._page.head

    def _take(self, page: Any) -> Any:
        self._page, self.over = page, page.following is None
        return page.events

    def begin(self) -> Any:
        return self._take(self._store.ask(self._query))

    def piece(self) -> Any:
        return self._take(self._store.ask(q.ContinueRead(self._query, self._page.following)))

    def open(self) -> Any:
        found = self.begin()
        return found if found or self.over else self.next_page()

    def next_page(self) -> Any:
        found: Any = []
        while not found and not self.over:
            found = self.piece()
        return found


class BytesDatabase(Wrapped):
    def find(self, store_id: str, types: Any, timeout_s: float | None) -> BytesStore:
        return BytesStore(self._inner.find(store_id, None, timeout_s), types)

    def administer(self, request: Any, on_progress: Any = None) -> Any:
        if isinstance(request, codec.LOCAL):
            return self._inner.administer(request, on_progress)
        sent = codec.decode_request(codec.encode_request(request))
        answer = codec.encode_answer(self._inner.administer(sent, on_progress))
        return codec.decode_answer(request, answer, Origin("$system", 0))


class BytesFace:
    name = "bytes"

    def open(self, *args: Any, **kwargs: Any) -> pyesdb.Database:
        arguments = dict(zip(["target"], args, strict=False)) | kwargs
        target = arguments.pop("target", None)
        defaults = {
            "create": True, "read_only": False, "exclusive": False, "durability": "fsync",
            "timeout": 15.0, "config": None,
        }  # fmt: skip
        return pyesdb.Database(BytesDatabase(open_directory(target, **defaults | arguments)))
