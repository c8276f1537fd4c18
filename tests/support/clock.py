"""A wall clock that tests move."""

from datetime import UTC, datetime, timedelta


class Clock:
    """The wall clock of the package, stopped until a test moves it."""

    def __init__(self, start: datetime) -> None:
        self._ns = int(start.timestamp()) * 1_000_000_000

    def __call__(self) -> int:
        return self._ns

    def move(self, **by: float) -> None:
        self._ns += int(timedelta(**by).total_seconds() * 1_000_000_000)

    @property
    def now(self) -> datetime:
        return datetime.fromtimestamp(self._ns // 1_000_000_000, UTC)
