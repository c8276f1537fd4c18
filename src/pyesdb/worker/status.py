"""The results of `Worker.status` and `Worker.behind`."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from pyesdb.model.losses import LossKind, explain_loss


@dataclass(frozen=True)
class Failure:
    """A consumer or a projection (`name`) that fails in one store.

    `error`: the type and the text of the last error. `since`: when the first of `count` consecutive
    errors occurred. The failure ends with the next success, or when no failed event is left.
    """

    store_id: str
    name: str
    error: str
    since: datetime
    count: int


@dataclass(frozen=True)
class Loss:
    """A consumer or a projection (`name`) that lacks events or rows in one store."""

    store_id: str
    name: str
    kind: LossKind

    @property
    def remedy(self) -> str:
        """What has happened, and the command that ends this state."""
        return explain_loss(self.kind, self.name, [self.store_id]).text


@dataclass(frozen=True)
class Turn:
    """A consumer or a projection (`name`) that has been working in one store for `duration`.

    A turn ends after about 0.1 s, unless it waits for its handler or for the store.
    """

    store_id: str
    name: str
    duration: timedelta


@dataclass(frozen=True)
class StoreLag:
    """A store in which a consumer or a projection (`name`) is not up to date."""

    store_id: str
    name: str
    lag: int | None
    """The number of unprocessed events, as in `Worker.lag`. None if it cannot be measured."""
    version: int | None = None
    """The projection's version that built the store's rows, or None if that is unknown."""
    outdated: bool = False
    """Whether the rows need a rebuild, because a lower version built them, they lack skipped
    events, or the `loss` is "checkpoints", "history", "outdated" or "table"."""
    error: str | None = None
    """Why the projection or consumer cannot run, why an event is parked, or why a tick fails."""
    loss: LossKind | None = None
    """Why the rows or the consumer's effects are incomplete. `error` has the details."""
    skipped: tuple[int, ...] = ()
    """The positions of the events that an operator has let the projection skip."""
    parked: int = 0
    """The number of a consumer's or a schedule's parked events. A frozen store reports none."""


@dataclass(frozen=True)
class ScheduleStatus:
    """A schedule (`name`) in all stores that a worker serves."""

    name: str
    next_due: datetime | None
    """The earliest tick that a store waits for. None if the worker knows of none yet."""
    failing: int
    """The number of stores for which `WorkerStatus.failures` lists the schedule."""


@dataclass(frozen=True)
class WorkerStatus:
    """The state of one worker process."""

    stores: int = 0
    """The number of stores that the worker serves."""
    busy: int = 0
    """How many of these stores have a turn or wait for one."""
    failures: tuple[Failure, ...] = ()
    """The failing consumers and projections, the oldest failure first."""
    turns: tuple[Turn, ...] = ()
    """The turns in progress, the longest first."""
    ready: bool = False
    """Whether the worker is running, is not stopping, and gets answers from its database."""
    unreachable: bool = False
    """Whether the connection to the server is lost, or the database does not answer."""
    abandoned: tuple[Turn, ...] = ()
    """The handlers that still run after their `timeout`, because they cannot be stopped."""
    losses: tuple[Loss, ...] = ()
    """The consumers and projections that lack events, until a rebuild or `Worker.accept_loss`."""
    schedules: tuple[ScheduleStatus, ...] = ()
    """The declared schedules."""
    recording_error: str | None = None
    """Why the worker cannot record its projections in the database. Until it can, a scavenge may
    remove events that they have not read."""


@dataclass(frozen=True)
class Leftover:
    """A store that is gone, while a projection still has its checkpoint and its rows."""

    store_id: str
    name: str
    fate: Literal["trash", "purged", "expired", "unknown"]
    """A store in the trash can be recovered. A purged one was erased with its backups, and an
    expired one without them. It is unknown if this database has no record of its end, or if it was
    recovered under another id."""
    error: str | None = None
    """Why the rows of a purged or expired store could not be deleted."""
