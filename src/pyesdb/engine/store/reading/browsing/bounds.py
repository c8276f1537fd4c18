"""The time limit and page size limit that all browsing queries share."""

from collections.abc import Callable, Generator
from contextlib import closing
from time import monotonic

from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.calls.browsing import ROWS_MAX
from pyesdb.model.checks import check_int

SEARCH_S = 0.15
"""A query starts no new step after this many seconds, so it ends within about 200 ms."""
_STEP = 64
"""How many rows of a scan are fetched between two checks of the clock."""


class Deadline:
    """A query's time limit. It is checked after each step, so a query always makes progress."""

    def __init__(self, seconds: float | None = None) -> None:
        self._end = monotonic() + (SEARCH_S if seconds is None else seconds)

    @property
    def has_passed(self) -> bool:
        """Whether the query must stop."""
        return monotonic() >= self._end


def check_limit(limit: int) -> int:
    """Check the size of a page. Raises RequestError."""
    return check_int(limit, "limit", least=1, most=ROWS_MAX)


def page_of(
    rows: closing[Generator[Row]], keep: Callable[[Row], bool], limit: int
) -> tuple[list[Row], Row | None]:
    """Return up to `limit` rows that `keep` accepts, and the row after which to continue.

    The second value is None after the last page. A page is shorter if the deadline passes.
    """
    page: list[Row] = []
    deadline = Deadline()
    check_limit(limit)
    with rows as scanned:
        for count, row in enumerate(scanned, 1):
            if keep(row):
                if len(page) == limit:
                    return page, page[-1]
                page.append(row)
            if count % _STEP == 0 and deadline.has_passed:
                return page, row
    return page, None
