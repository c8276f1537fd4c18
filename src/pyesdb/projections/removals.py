"""Warns if a scavenge has removed events before a projection that was behind could read them."""

import logging
from contextlib import suppress
from dataclasses import dataclass

import pyesdb
from pyesdb.projections.origin import Origin, ProjectionBatch

log = logging.getLogger(__name__)

POSITIONS_MAX = 10_000
"""At most this many positions of a batch are checked. A batch of rare events can span millions."""


@dataclass(slots=True)
class RemovalCheck:
    """The check of one projection and store. It warns once per run."""

    is_behind: bool = True
    """True at the start, and from a batch that ends before the head until the head is reached."""
    has_warned: bool = False

    async def run(self, name: str, origin: Origin, after: int, batch: ProjectionBatch) -> None:
        """Check a committed batch. Positions are consecutive, so a missing one was removed."""
        if self.has_warned or len(batch.events) >= batch.upto - after:
            return
        with suppress(pyesdb.PyesdbError):  # a warning must not fail the projection
            stats = await origin.stats()
            if stats.events >= stats.position:
                return
            removed = await origin.find_removed(after, min(batch.upto, after + POSITIONS_MAX))
            removed -= {event.position for event in batch.events}  # removed after they were read
            if removed:
                self.has_warned = True
                log.warning(
                    "Projection %r of store %r may have missed events: a scavenge has removed "
                    "events past its checkpoint %d, the first at position %d. If it handles their "
                    "types, its read model lacks them. Let projections catch up before a scavenge.",
                    name,
                    origin.id,
                    after,
                    min(removed),
                )
