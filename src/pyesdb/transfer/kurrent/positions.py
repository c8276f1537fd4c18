"""Imported events' old positions in KurrentDB's `$all`, which are stored as tags."""

from collections.abc import Iterator

import pyesdb

SOURCE = "kurrentdb"
"""The default name under which a store tracks the import."""


def to_position_tag(source: str, old_position: int) -> str:
    """Return the tag that records a KurrentDB position."""
    return f"{source}:{old_position}"


def get_old_position(event: pyesdb.RecordedEvent, source: str) -> int | None:
    """Return the old position of an event, or None if it was not imported from this source."""
    for tag in event.tags:
        name, _, number = tag.rpartition(":")
        if name == source and number.isascii() and number.isdigit():
            return int(number)
    return None


def read_head(store: pyesdb.Store) -> int:
    """Return the store's head, including every append acknowledged so far."""
    return store.read_all(backwards=True, limit=1, consistency="linearizable", hidden=True).head


def read_imported_events(
    store: pyesdb.Store,
    source: str,
    *,
    after: int = 0,
    before: int | None = None,
    backwards: bool = False,
) -> Iterator[tuple[pyesdb.RecordedEvent, int]]:
    """Return the imported events in a range of the store, each with its old position."""
    with store.read_all(after=after, before=before, backwards=backwards, hidden=True) as events:
        for event in events:
            if (old := get_old_position(event, source)) is not None:
                yield event, old


def events_at(store: pyesdb.Store, source: str, old_position: int) -> list[pyesdb.RecordedEvent]:
    """Return the imported events that had this position in KurrentDB."""
    return list(
        store.read_all(
            select=pyesdb.select.tags(to_position_tag(source, old_position)), hidden=True
        )
    )


def position_from_kurrentdb(
    store: pyesdb.Store, commit_position: int, *, source_id: str | None = None
) -> int:
    """Convert a checkpoint in KurrentDB's `$all` into a checkpoint in the store that imported it.

    Args:
        store: The store that has imported the database.
        commit_position: The checkpoint in KurrentDB.
        source_id: The `source_id` of the import.

    Returns:
        The position of the last imported event at or before `commit_position`, or 0. So a
        subscription after it gets exactly the imported events that came after the old checkpoint.

    Raises:
        RequestError: The import has not reached `commit_position`.
    """
    source = SOURCE if source_id is None else source_id
    if type(commit_position) is not int or commit_position < 0:
        text = f"commit_position must be an int of at least 0, not {commit_position!r:.40}."
        raise pyesdb.RequestError(text)
    head = read_head(store)
    tracked = store.tracked(source)
    if tracked is None or commit_position > tracked:
        state = "has no import" if tracked is None else f"has imported up to position {tracked}"
        raise pyesdb.RequestError(
            f"Store {store.id!r} {state} from the source {source!r}, so position "
            f"{commit_position} is not known. Run the import first."
        )
    if matches := events_at(store, source, commit_position):
        return matches[-1].position
    low, high = 0, head  # binary search: old and new positions have the same order
    while low < high:
        middle = (low + high) // 2
        candidate = next(read_imported_events(store, source, after=middle, before=high + 1), None)
        if candidate is not None and candidate[1] <= commit_position:
            low = candidate[0].position
        else:
            high = middle
    return low
