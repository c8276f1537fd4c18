"""The progress of a projection."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ProjectionStatus:
    """The checkpoint of the read model, and the head of the store.

    `position` is the last examined position, whether or not its event was selected. `lag` is the
    number of later positions in the store. `owner` is the projector that started last.

    `built` is the `version` that started or last rebuilt the store's rows. It is None if there are
    none, or if an earlier release of PyESDB did that. `missed` is the position of the first event
    that another release has skipped; `lag` then counts from there, until a rebuild. `error` says
    why the projection cannot continue, if that is known. `superseded_by` is a higher version that
    has run for this store.
    """

    name: str
    store: str
    position: int
    head: int
    owner: str
    built: int | None = None
    missed: int | None = None
    error: str | None = None
    superseded_by: int | None = None

    @property
    def lag(self) -> int:
        """Positions of the store that have not been examined yet."""
        return max(0, self.head - (self.position if self.missed is None else self.missed - 1))
