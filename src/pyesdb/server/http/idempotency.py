"""Caches results by idempotency key, for writes that neither a store nor the catalog records.

Such writes are claims, scavenges and upgrades. They can safely run twice, so the cache is only in
memory. After a restart or an eviction, and on another node, a retry runs the write again.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from pyesdb.model.errors import CommandMismatch

KEPT_S = 900.0
BYTES_MAX = 32 << 20
_OVERHEAD_BYTES = 2048
"""Added to the size of each result, so that `BYTES_MAX` also limits the number of results."""


class _CachedResult(NamedTuple):
    digest: bytes
    result: Any
    size: int
    expiry: asyncio.TimerHandle


class ResultCache:
    """Caches the recent results of one server. Errors are not cached."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Hashable, _CachedResult] = OrderedDict()
        self._running: dict[Hashable, asyncio.Event] = {}
        self._bytes = 0

    async def run_once[T](
        self,
        key: Hashable,
        content: object,
        run: Callable[[], Awaitable[T]],
        valid_s: Callable[[T], float] | None = None,
    ) -> T:
        """Run once per `key`. Raises CommandMismatch if the key is reused with other `content`.

        `valid_s` returns how many seconds a result stays valid.
        """
        digest = blake2b(msgspec.json.encode(content)).digest()
        while running := self._running.get(key):
            await running.wait()
        if entry := self._entries.get(key):
            if entry.digest != digest:
                raise CommandMismatch
            return entry.result
        self._running[key] = asyncio.Event()
        try:
            result = await run()
        finally:
            self._running.pop(key).set()
        keep_s = KEPT_S if valid_s is None else min(KEPT_S, valid_s(result))
        if keep_s > 0:
            size = len(msgspec.json.encode(result)) + _OVERHEAD_BYTES
            expiry = asyncio.get_running_loop().call_later(keep_s, self._evict, key)
            self._entries[key] = _CachedResult(digest, result, size, expiry)
            self._bytes += size
            while self._bytes > BYTES_MAX:
                self._evict(next(iter(self._entries)))
        return result

    def _evict(self, key: Hashable) -> None:
        entry = self._entries.pop(key)
        entry.expiry.cancel()
        self._bytes -= entry.size
