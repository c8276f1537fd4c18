"""Prepares the next page of a long read while the current one travels to the client.

Otherwise SQLite would be idle until the client has received a page and has requested the next one.

Invariants:
- The server holds at most one such page, and answers with it only within `FRESH_S`.
- If preparing a page fails, the error is dropped, and the page is read again when it is requested.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from pyesdb.model import queries as q

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from pyesdb.embedded.store import EmbeddedStore
    from pyesdb.server.calls.shares import Share

FRESH_S = 0.25
"""How long a page is kept. A client that is slower than this would not gain from it."""

Answer = q.Page | q.ColumnPage


class _Prepared:
    """A page that a thread is about to read, is reading, or has read."""

    def __init__(self, store: EmbeddedStore, query: q.ContinueRead) -> None:
        self.store, self.query = store, query
        self.until = time.monotonic() + FRESH_S
        self._mutex = threading.Lock()
        self._page: Answer | None = None
        self._is_wanted = True

    def prepare(self) -> None:
        with self._mutex, suppress(Exception):
            if self._is_wanted:
                self._page = self.store.ask(self.query)

    def take(self) -> Answer | None:
        """Wait for a read that has begun. One that has not is cancelled: its thread may be busy."""
        with self._mutex:
            self._is_wanted = False
            return self._page


class NextPage:
    """The page that a lone caller will request next. Beside other callers, none is prepared."""

    def __init__(self) -> None:
        self._prepared: _Prepared | None = None
        self._last_at = -FRESH_S

    def ask(
        self, store: EmbeddedStore, query: q.ContinueRead, share: Share, loop: AbstractEventLoop
    ) -> Answer:
        """On a thread: return a page, and begin to read the following one."""
        prepared, self._prepared, page = self._prepared, None, None
        now = time.monotonic()
        is_quick, self._last_at = now < self._last_at + FRESH_S, now
        if prepared is not None and prepared.store is store and prepared.query == query:
            page = prepared.take() if now < prepared.until and store.ended is None else None
        page = page or store.ask(query)
        if isinstance(page, q.ColumnPage) and page.following and is_quick and share.is_lone():
            following = q.ContinueRead(query.read, page.following, columns=True)
            self._prepared = prepared = _Prepared(store, following)
            with suppress(RuntimeError):  # no thread can be started, or the loop is closed
                loop.call_soon_threadsafe(loop.call_later, FRESH_S, self._drop_if_old)
                share.queries.put(prepared.prepare)
        return page

    def _drop_if_old(self) -> None:
        prepared = self._prepared
        if prepared is not None and time.monotonic() >= prepared.until:
            self._prepared = None
