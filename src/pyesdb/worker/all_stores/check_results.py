"""The result of `Worker.check`."""

from pyesdb.projections import CheckResult


# With a plain list, `assert worker.check(...)` would pass although rows differ.
class CheckResults(tuple[CheckResult, ...]):
    """A tuple with the `CheckResult` of each checked store, by id. It is true if it is `ok`."""

    __slots__ = ()

    @property
    def ok(self) -> bool:
        """Whether at least one store was checked, and no row differs."""
        return len(self) > 0 and all(result.ok for result in self)

    def __bool__(self) -> bool:
        return self.ok
