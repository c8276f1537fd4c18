"""Counts the removed events that a follower passes, so that a projection knows what it missed."""

from pyesdb.model.calls import queries as q
from pyesdb.model.erasures import ErasureTimes


class RemovalCount:
    """The removed events in the positions that one follower has examined."""

    def __init__(self) -> None:
        self.total = 0
        """The store's removed events at the last fetch."""
        self.erased = 0
        """How many of these belonged to the streams of erased people."""
        self.erasures: ErasureTimes | None = None
        """The last erasures before the first fetch. All fetched events reflect them."""
        self.latest_erasures: ErasureTimes | None = None
        """The same, before the last fetch."""
        self.last_selected = 0
        """No removed event after this position was selected, as far as the follower has read."""
        self._gaps: list[tuple[int, int]] = []

    def add(self, examined: q.Examined) -> None:
        """Record a query's result. A server may have truncated it after counting."""
        removed = examined.removed
        assert removed is not None  # the query had `counts_removed`
        self.total = removed.total
        self.erased = removed.erased
        self.latest_erasures = removed.erasures
        if self.erasures is None:
            self.erasures = removed.erasures
        if removed.gaps:
            last = examined.scanned if removed.last_selected is None else removed.last_selected
            self.last_selected = max(self.last_selected, last)
            self._gaps += [gap for gap in removed.gaps if gap[0] < examined.scanned]

    def take(self, position: int) -> int:
        """Count the removed events since the last call, up to the follower's position."""
        passed = sum([count for after, count in self._gaps if after < position])
        self._gaps = [gap for gap in self._gaps if gap[0] >= position]
        return passed
