"""Counts the calls of a worker's handlers, and writes its metrics in Prometheus's text format.

Series are labelled by consumer or projection, never by store, so their number is fixed. A scrape
calls neither the database nor a read model, so it also works during an outage.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, product
from typing import get_args

from pyesdb.model.losses import LossKind
from pyesdb.platform.mutexes import new_lock
from pyesdb.worker.status import WorkerStatus

_BOUNDS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
"""The bucket bounds of the handlers' durations, in seconds."""
_FIRST_ESTIMATE_S, _WEIGHT = 1 / 32, 0.1
"""A handler's assumed duration before its first call, and the weight of each call afterwards."""
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class RunCounters:
    """The counters of one run, for the consumers and projections with these names. Thread-safe."""

    def __init__(self, names: Iterable[str]) -> None:
        self._mutex = new_lock()
        self._buckets = {name: [0] * (len(_BOUNDS) + 1) for name in names}
        self._total_s = dict.fromkeys(self._buckets, 0.0)
        self._failures = dict.fromkeys(self._buckets, 0)
        self._average_s = dict.fromkeys(self._buckets, _FIRST_ESTIMATE_S)

    def count_call(self, name: str, seconds: float) -> None:
        """Count a call of a consumer's handler, or a batch of a projection."""
        bucket = bisect_left(_BOUNDS, seconds)
        with self._mutex:
            self._buckets[name][bucket] += 1
            self._total_s[name] += seconds
            self._average_s[name] += _WEIGHT * (seconds - self._average_s[name])

    def sum_calls(self, names: Iterable[str]) -> int:
        """Return how many calls or batches these consumers or projections have had."""
        with self._mutex:
            return sum(sum(self._buckets[name]) for name in names)

    def get_average_duration(self, name: str) -> float:
        """Return the moving average of a handler's call duration. It is never 0."""
        return max(1e-6, self._average_s[name])

    def count_failure(self, name: str) -> None:
        """Count a failed attempt or turn."""
        with self._mutex:
            self._failures[name] += 1

    def to_text(self, status: WorkerStatus, lags: Mapping[str, list[float]]) -> str:
        """Return all metrics. `lags` maps a name to its lagging stores' lags in seconds."""
        gauges: dict[str, tuple[str, float | Mapping[str, float]]] = {
            "ready": ("1: the worker runs, and its database answers.", int(status.ready)),
            "stores": ("Stores that the worker serves.", status.stores),
            "lagging_stores": (
                "Stores with changes that the worker has not caught up with.",
                {name: len(seconds) for name, seconds in lags.items()},
            ),
            "lag_seconds": (
                "The longest time for which a store has been lagging.",
                {name: max(seconds, default=0) for name, seconds in lags.items()},
            ),
            "failing_stores": (
                "Stores with a current failure.",
                Counter(failure.name for failure in status.failures),
            ),
            "longest_turn_seconds": (
                "The duration of the longest turn in progress.",
                {turn.name: turn.duration.total_seconds() for turn in reversed(status.turns)},
            ),
            "abandoned_handlers": (
                "Handlers that still run after their timeout.",
                Counter(call.name for call in status.abandoned),
            ),
        }
        lines: list[str] = []
        for metric, (text, values) in gauges.items():
            lines += _format_header(metric, "gauge", text)
            lines += self._format_samples(metric, values)
        lines += self._format_losses(status)
        with self._mutex:
            lines += _format_header("failures_total", "counter", "Failed attempts and turns.")
            lines += self._format_samples("failures_total", self._failures)
            lines += self._format_histogram()
        return "\n".join(lines) + "\n"

    def _format_samples(self, metric: str, values: float | Mapping[str, float]) -> list[str]:
        if not isinstance(values, Mapping):
            return [f"pyesdb_worker_{metric} {values}"]
        return [_format_sample(metric, name, values.get(name, 0)) for name in self._buckets]

    def _format_losses(self, status: WorkerStatus) -> Iterator[str]:
        text = "Stores with a loss. `pyesdb work MODULE:NAME --status` shows the remedy."
        yield from _format_header("incomplete_stores", "gauge", text)
        counts = Counter((loss.name, loss.kind) for loss in status.losses)
        for name, kind in product(self._buckets, get_args(LossKind)):
            yield _format_sample("incomplete_stores", name, counts[name, kind], f',loss="{kind}"')

    def _format_histogram(self) -> Iterator[str]:
        text = "Durations of a consumer's handler, or of a projection's batches."
        yield from _format_header("handler_seconds", "histogram", text)
        for name, buckets in self._buckets.items():
            for bound, calls in zip((*_BOUNDS, "+Inf"), accumulate(buckets), strict=True):
                yield _format_sample("handler_seconds_bucket", name, calls, f',le="{bound}"')
            yield _format_sample("handler_seconds_sum", name, self._total_s[name])
            yield _format_sample("handler_seconds_count", name, sum(buckets))


def _format_header(metric: str, kind: str, text: str) -> list[str]:
    return [f"# HELP pyesdb_worker_{metric} {text}", f"# TYPE pyesdb_worker_{metric} {kind}"]


def _format_sample(metric: str, name: str, value: float, labels: str = "") -> str:
    return f'pyesdb_worker_{metric}{{name="{name.translate(_ESCAPES)}"{labels}}} {value}'
