"""The progress of a projection."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ProjectionStatus:
    """The checkpoint of the read model, and the head of the store.

    `position` is the last examined position, whether or not its event was selected. `lag` is the
    number of later positions in the store. `owner` is the projector that started last.
    """

    name: str
    store: str
    position: int
    head: int
    owner: str

    @property
    def lag(self) -> int:
        """Positions of the store that have not been examined yet."""
        return max(0, self.head - self.position)
