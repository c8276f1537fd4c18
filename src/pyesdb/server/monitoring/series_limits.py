"""Chooses the stores and subscriptions that get their own series, if there are too many.

Invariant: the worst cases of each problem come first, so a limit silences no alert. The problems
take turns, or thousands of parked events would hide one consumer that has stopped.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from datetime import datetime
from itertools import chain, islice, zip_longest

from pyesdb.model.results import StoreFigures, StoreStatus, SubscriptionFigures

STORES_MAX, SUBSCRIPTIONS_MAX = 1000, 2000
"""At most this many stores and subscriptions get their own series."""
_USUAL_LAG, _USUAL_WAIT_S, _USUAL_BACKUP_AGE_S = 500, 60.0, 36 * 3600.0
"""Values up to these count as healthy, so that ordinary traffic does not change the choice. They
are below the thresholds of the shipped alerts."""


def choose_stores(
    stores: list[StoreFigures],
    used: Container[str],
    backups: Mapping[str, float] | None,
    now: float,
) -> list[StoreFigures]:
    """Choose the stores with a problem, then the `used` ones, then the others by id."""
    problems: list[Callable[[StoreFigures], float]] = [
        lambda store: store.status is StoreStatus.FAILED,
        lambda store: store.needs_rewrite,
    ]
    if backups is not None:
        problems.append(lambda store: now - backups.get(store.store_id, 0.0) - _USUAL_BACKUP_AGE_S)
    return _choose(_sort_used_first(stores, used), problems, STORES_MAX)


def choose_subscriptions(
    stores: list[StoreFigures], used: Container[str], now: float
) -> list[tuple[str, SubscriptionFigures]]:
    """Choose like `choose_stores`, with each store's id. Frozen stores must raise no alert."""
    ordered = [s for s in _sort_used_first(stores, used) if s.status is not StoreStatus.FROZEN]
    pairs = [(store.store_id, sub) for store in ordered for sub in store.subscriptions]
    problems: list[Callable[[tuple[str, SubscriptionFigures]], float]] = [
        lambda pair: pair[1].parked,
        lambda pair: seconds_since(pair[1].waiting_since, now) - _USUAL_WAIT_S,
        lambda pair: seconds_since(pair[1].next_deferred, now) - _USUAL_WAIT_S,
        lambda pair: pair[1].lag - _USUAL_LAG,
    ]
    return _choose(pairs, problems, SUBSCRIPTIONS_MAX)


def seconds_since(time: datetime | None, now: float) -> float:
    """Return the age of a time; 0 if there is none, or if it is in the future."""
    return 0.0 if time is None else max(0.0, now - time.timestamp())


def _sort_used_first(stores: list[StoreFigures], used: Container[str]) -> list[StoreFigures]:
    return sorted(stores, key=lambda store: (store.store_id not in used, store.store_id))


def _choose[T](items: list[T], problems: Sequence[Callable[[T], float]], limit: int) -> list[T]:
    """Choose `limit` items. Each of `problems` returns a severity: at most 0 if healthy."""
    if len(items) <= limit:
        return items
    rankings = [_rank(list(map(problem, items))) for problem in problems]
    unhealthy = [index for turn in zip_longest(*rankings) for index in turn if index is not None]
    indexes = dict.fromkeys(chain(unhealthy, range(limit)))
    return [items[index] for index in islice(indexes, limit)]


def _rank(severities: list[float]) -> list[int]:
    """Return the indexes of the positive severities, the highest first."""
    indexes = [index for index, severity in enumerate(severities) if severity > 0]
    return sorted(indexes, key=severities.__getitem__, reverse=True)
