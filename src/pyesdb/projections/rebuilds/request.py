"""The arguments of one rebuild or check."""

from collections.abc import Callable
from dataclasses import dataclass

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.transactions.verdict import Gap

OnProgress = Callable[[int, int], None]


@dataclass(frozen=True, kw_only=True)
class RebuildRequest:
    """See `Projection.rebuild`. Raises RequestError."""

    atomic: bool = True
    accept_loss: bool = False
    on_progress: OnProgress | None = None
    is_set_up: bool = False
    """Whether the caller has run `setup`, which then runs only for a store without a checkpoint.
    In PostgreSQL, even CREATE INDEX IF NOT EXISTS waits for the transactions of all stores."""
    on_set_up: Callable[[], None] | None = None
    """Called once the rebuild's `setup` has succeeded and is committed."""
    is_unattended: bool = False
    """Whether no operator has asked. The rebuild then runs only if it is still due."""
    replaced_history: History | None = None
    """The history that a restore with `replace` has ended."""
    gap: Gap | None = None

    def __post_init__(self) -> None:
        for name, value in ("atomic", self.atomic), ("accept_loss", self.accept_loss):
            if type(value) is not bool:
                raise pyesdb.RequestError(f"{name} must be True or False, not {value!r:.60}.")


class RebuildNotDueError(Exception):
    """The checkpoint or the summarized head has changed since the caller decided to rebuild."""


def report_progress(on_progress: OnProgress | None, done: int, total: int) -> None:
    """Call `on_progress`, if there is one."""
    if on_progress is not None:
        on_progress(min(done, total), total)
