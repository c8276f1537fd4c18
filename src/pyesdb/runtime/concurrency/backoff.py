"""The pause between the attempts of an operation that keeps failing."""


class Backoff:
    """A pause that doubles from `first_s` up to `max_s`. The caller does the waiting."""

    __slots__ = ("_first_s", "_max_s", "pause_s")

    def __init__(self, first_s: float, max_s: float) -> None:
        self.pause_s = self._first_s = first_s
        self._max_s = max_s

    @property
    def is_first(self) -> bool:
        """Whether the pause has not grown since the last reset."""
        return self.pause_s == self._first_s

    def take(self) -> float:
        """Return the current pause, and double the next one."""
        pause_s, self.pause_s = self.pause_s, min(self._max_s, 2 * self.pause_s)
        return pause_s

    def reset(self) -> None:
        """Restart with the first pause."""
        self.pause_s = self._first_s

    def after(self, failures: int) -> float:
        """Return the pause after `failures` consecutive failures, for callers that count them."""
        return min(self._max_s, self._first_s * 2 ** min(failures - 1, 20))
