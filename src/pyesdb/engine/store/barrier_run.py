"""Recognizes a replica that has applied only barriers since its last backup.

A backup needs a barrier, which changes the replica's entry number and hash chain. Without this
record, an idle store that is awake would be copied in every round.
"""

from pyesdb.model.commands import Barrier, Entry


class BarrierRun:
    """The latest consecutive entries of one replica that contain only barriers."""

    __slots__ = ("_entries", "backed_up")

    def __init__(self) -> None:
        self._entries = range(0)
        self.backed_up: tuple[int, str] | None = None
        """The entry number and the hash chain of this replica's last backup."""

    def on_applied(self, entry: Entry) -> None:
        """Extend or start the run if the entry has only barriers. Any other entry ends the run."""
        for command in entry.commands:
            if not isinstance(command, Barrier):
                return
        first = self._entries.start if self._entries.stop == entry.seq else entry.seq
        self._entries = range(first, entry.seq + 1)

    def is_unchanged(self, entry: int, chain: str, until: int) -> bool:
        """True if only barriers follow the backup with this entry and chain, up to `until`."""
        entries = self._entries
        return self.backed_up == (entry, chain) and entry + 1 in entries and until in entries
