"""The status that a worker reports with `Pull`, and the node's record of each worker.

The limits in the annotations are checked when a server decodes the request. A report may come from
any token that can read a store, so its texts are untrusted.
"""

from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from pyesdb.model import limits

LABEL_MAX, ERROR_MAX = 255, 500
"""The maximum length of a name, and of an error message, in a report."""
PLANS_MAX = 1000
"""A worker reports at most this many consumers, and as many projections."""
STORES_PER_REPORT = 2000
DIGEST_BYTES = 8

_Label = Annotated[str, Meta(max_length=LABEL_MAX)]
_Number = Annotated[int, Meta(ge=0, le=limits.POSITION_MAX)]
_Version = Annotated[int, Meta(ge=0)]
_Time = Annotated[datetime, Meta(tz=True)]
_Loss = Annotated[str, Meta(max_length=32)]
"""A `LossKind`, or a kind that a later version has added."""
_Settings = Annotated[tuple[_Label, ...], Meta(max_length=16)]
_PER_PLAN = Meta(max_length=PLANS_MAX)

WorkerState = Literal["gone", "silent", "running", "stopped"]
""""gone": the worker lost its connection without stopping. "silent": it no longer polls."""


class WorkerIdentity(msgspec.Struct, frozen=True):
    """One run of a worker, with its consumers and projections."""

    name: _Label
    release: _Label
    host: _Label
    process: _Number
    library: _Label
    """The version of PyESDB."""
    started: _Time
    consumers: Annotated[tuple[_Label, ...], _PER_PLAN]
    projections: Annotated[tuple[tuple[_Label, _Version], ...], _PER_PLAN]
    """The name and the version of each projection."""
    keeps_skips: bool = False
    """Whether it keeps a checkpoint's skipped events. 0.7.0 drops them, and this field too."""
    schedules: Annotated[dict[_Label, tuple[_Label, _Label]], _PER_PLAN] = {}
    """The expression and the time zone of each consumer that is a schedule."""
    settings: Annotated[dict[_Label, _Settings], _PER_PLAN] = {}
    """The names of the settings that each consumer declares."""


class FailedEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The event at which a projection fails."""

    position: _Number
    type: _Label
    stream: _Label
    """Empty where the error's text is hidden."""


class ProjectionFailure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last error of a failing projection, and when its failures began."""

    error: Annotated[str, Meta(max_length=ERROR_MAX)]
    since: _Time
    event: FailedEvent | None = None
    is_superseded: bool = False
    """Whether a later deploy owns the read model. This is a fault only if that deploy is down."""
    last_erasure: int = 0
    """The store's last erasure before the attempt read its events. A later one hides the texts."""

    def strip_texts(self) -> ProjectionFailure:
        """Keep only the error's type, and the position and type of its event."""
        event = self.event and replace(self.event, stream="")
        return replace(self, error=self.error.partition(":")[0], event=event)


class ProjectionProgress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One projection in one store."""

    checkpoint: _Number | None = None
    """None until the worker has read the checkpoint."""
    waiting_since: _Time | None = None
    """When the oldest unprocessed change arrived, if that is more than a few seconds ago."""
    failure: ProjectionFailure | None = None
    built: _Version | None = None
    """The version that has built the rows; None if that is not known."""
    loss: _Loss | None = None
    target: Annotated[bytes, Meta(max_length=DIGEST_BYTES)] = b""
    """A digest of the read model's location. Empty if that is not known."""
    skipped: _Number = 0
    last_skipped: _Number = 0
    """The number of events that an operator has skipped, and the position of the last one."""


class ServedStore(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker's progress in one store. Projections and consumers follow `WorkerIdentity`."""

    store_id: _Label
    incarnation: int
    projections: Annotated[tuple[ProjectionProgress, ...], _PER_PLAN]
    paused: Annotated[tuple[_Number, ...], _PER_PLAN] = ()
    """The indexes of the consumers that cannot use their subscription."""
    losses: Annotated[tuple[tuple[_Number, _Loss], ...], _PER_PLAN] = ()
    """The index and the loss of each consumer that has one."""

    @property
    def has_problem(self) -> bool:
        """Whether a projection fails or is behind, or a projection or a consumer has a loss."""
        has_problem = any(one.failure or one.waiting_since or one.loss for one in self.projections)
        return has_problem or bool(self.losses)


class WorkerReport(msgspec.Struct, frozen=True, array_like=True):
    """The changes since the feed's previous report. The first report has `identity`."""

    identity: WorkerIdentity | None = None
    stores: Annotated[list[ServedStore], Meta(max_length=STORES_PER_REPORT)] = []
    left: Annotated[list[_Label], Meta(max_length=STORES_PER_REPORT)] = []
    """The stores that the worker no longer serves."""


class ProjectionCheckpoints(msgspec.Struct, frozen=True):
    """A projection in `RecordProjections`."""

    name: _Label
    replaces: Annotated[tuple[_Label, ...], _PER_PLAN]
    types: Annotated[frozenset[_Label], Meta(max_length=limits.SELECTOR_NAMES_MAX)] | None
    """The event types that it selects. None: any type."""
    checkpoints: dict[_Number, _Number]
    """By the incarnation of each store."""


class WorkerRecord(msgspec.Struct, frozen=True):
    """A node's record of a worker."""

    id: bytes
    token: str
    identity: WorkerIdentity
    state: WorkerState
    since: datetime
    """When the worker entered this state."""
    is_partial: bool
    """Whether the node dropped the reports of some stores for lack of memory."""
    stores: list[ServedStore]


class NodeWorkers(msgspec.Struct, frozen=True):
    """The workers that have connected to a node since `known_since`."""

    known_since: datetime
    workers: list[WorkerRecord]
