"""Splits the decoding of a large body into steps, between which its thread yields to others."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import TypeVar

from pyesdb.server.calls.quotas import Share

T = TypeVar("T")
STEP_ITEMS = 20
"""Decoding this many events takes about as long as one step of a native client's call."""
_SHARE: ContextVar[Share | None] = ContextVar("pyesdb.share", default=None)


def run_in_steps(share: Share, work: Callable[[], T]) -> T:
    """Run `work` so that its `in_steps` loops yield to other tokens. Call on a worker thread."""
    share.yield_to_others()
    context_token = _SHARE.set(share)
    try:
        return work()
    finally:
        _SHARE.reset(context_token)


def in_steps(items: Iterable[T]) -> Iterable[T]:
    """Return the items. Within `run_in_steps`, iterating over them yields to other tokens."""
    share = _SHARE.get()
    return items if share is None else _iterate_in_steps(share, items)


def _iterate_in_steps(share: Share, items: Iterable[T]) -> Iterator[T]:
    began = time.monotonic()
    for count, item in enumerate(items, 1):
        yield item
        if count % STEP_ITEMS == 0:
            share.yield_to_others(time.monotonic() - began)
            began = time.monotonic()
