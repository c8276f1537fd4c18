"""Warns of selections that are valid, but match nothing because of a likely mistake."""

from collections.abc import Iterable
from functools import lru_cache

from pyesdb.api.operation_warnings import warn
from pyesdb.model.checks import UNIX_TIME_MIN, check_not_unix_time
from pyesdb.model.names import SYSTEM, is_store_id_prefix
from pyesdb.runtime.telemetry.log import selection_logger as logger

FAR = 1_000_000
"""A start may be this far past the head without a warning, because a replica may lag."""


def explain_no_stores(
    prefix: str | None, tags: Iterable[str] | None, *, system: bool = False
) -> list[str]:
    """Return the likely reasons why no store has matched a prefix and tags."""
    if prefix and not is_store_id_prefix(prefix) and not (system and SYSTEM.startswith(prefix)):
        cause = "An id has up to 63 lowercase letters, digits, - and _, and begins with a letter."
        if "*" in prefix:
            cause = f"A prefix has no wildcards: use {prefix.partition('*')[0]!r:.80}."
        return [f"No store's id can begin with {prefix!r:.80}. {cause}"]
    return [
        f"No store matches the tag {tag!r:.80}. Its * is not a wildcard: name the whole tag."
        for tag in tags or ()
        if "*" in tag
    ]


def warn_of_no_stores(
    prefix: str | None, tags: Iterable[str] | None, *, system: bool = False
) -> None:
    """Call this if no store has matched a prefix and tags."""
    warn(explain_no_stores(prefix, tags, system=system), warn_once)


def explain_far_start(store_id: str, after: int, head: int, subscription: str | None) -> str | None:
    """Describe a start that is far past the head, or return None."""
    if after - head <= FAR:
        return None
    subject = "A read" if subscription is None else f"Subscription {subscription!r}"
    return (
        f"{subject} starts after position {after}, which is far past the end of store "
        f"{store_id!r}. It gets no event until the store has reached that position. "
        f"{'That number looks like a Unix time, but is a position. ' * (after >= UNIX_TIME_MIN)}"
        f"{'Start after' if subscription is None else 'Reset it to'} a position that the store has."
    )


def warn_of_far_start(
    store_id: str, after: int, head: int, subscription: str | None = None
) -> None:
    """Warn if a read, a follower or a subscription starts far past the head."""
    if reason := explain_far_start(store_id, after, head, subscription):
        warn([reason], warn_once)


def check_read_start(store_id: str, after: int, head: int) -> None:
    """Refuse a Unix time as the start of a read or a follower, and warn of any other far start."""
    check_not_unix_time(after, head)
    warn_of_far_start(store_id, after, head)


@lru_cache(maxsize=256)
def warn_once(text: str) -> None:
    """Log a warning, unless it is a recent one, because a program may poll with the same call."""
    logger.warning("%s", text)
