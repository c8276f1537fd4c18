"""Lets a test choose the order in which `run_until_idle` starts the consumers.

Consumers normally run at once, but the one that was declared first nearly always wins a race.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Literal

Order = Literal["declared", "reversed"]

_order: Order | None = None
"""A global instead of a context variable, because a test may run its worker on another thread."""


def get_consumer_order() -> Order | None:
    """Return the order that a test has chosen, if any."""
    return _order


@contextmanager
def use_consumer_order(order: Order) -> Generator[None]:
    """Within the block, `run_until_idle` runs one consumer at a time, in this order."""
    global _order
    previous = _order
    _order = order
    try:
        yield
    finally:
        _order = previous
