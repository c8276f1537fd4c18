"""What a worker and a projector exchange for one short turn; see `BaseProjection.in_turn`."""

from dataclasses import dataclass

from pyesdb.projections.checkpoint import History


@dataclass(slots=True)
class WorkerTurn:
    """The worker already knows the store's `head`, and often its `history`, which saves queries."""

    head: int
    history: History | None
    """If None, the projector reads the history, and sets it here."""
    end: float
    """When the projector stops waiting for a locked read model (monotonic)."""
    is_locked_out: bool = False
    """Whether the projector stopped because the read model was still locked at `end`."""
