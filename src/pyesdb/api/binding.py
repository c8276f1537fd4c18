"""Binds a store handle to the first store that is found under its id.

Creating a handle does not look up the store; the handle's first call does. From then on the handle
belongs to that incarnation, and rejects a store that is created later under the same id.
"""

from pyesdb.api.backend import RunningStore
from pyesdb.model.error_text import advice, to_message
from pyesdb.model.errors import HistoryChanged, StoreNotFound, StoreRemoved
from pyesdb.model.results import StoreInfo


class Binding[S: RunningStore]:
    """The store that a handle is bound to."""

    last: S
    """The store that answered the last call. Not set until the store has been found."""

    def __init__(self, store_id: str) -> None:
        self.store_id = store_id
        self.store: S | None = None
        """The same store as `last`, or None until the store has been found."""
        self.incarnation: int | None = None
        """The only incarnation that the handle accepts, or None while it accepts any."""

    def bind(self, store: S) -> S:
        """Bind the handle to `store`. Raises StoreRemoved if the incarnation has changed."""
        self._check_history()
        if self.incarnation is None:
            self.incarnation = store.incarnation
        elif self.incarnation != store.incarnation:
            raise self._replaced_error()
        self.store = self.last = store
        return store

    def check_incarnation(self, info: StoreInfo) -> StoreInfo:
        """Return `info`. Raises StoreRemoved if it describes another incarnation of the store."""
        self._check_history()
        if info.incarnation != self.incarnation:
            raise self._replaced_error()
        return info

    def _check_history(self) -> None:
        """Raise HistoryChanged if the server has lost events that this handle has seen.

        Comparing incarnations is not enough, because an older copy has the same incarnation.
        """
        if self.store is not None and isinstance(end_error := self.store.end_error, HistoryChanged):
            raise end_error.with_traceback(None)

    def _replaced_error(self) -> StoreRemoved:
        return StoreRemoved(
            f"Store {self.store_id!r} was removed, and another store has its id now"
            + advice(": get a new handle with store().", "new_handle")
        )

    def raise_if_bound(self, error: StoreNotFound) -> None:
        """Raise StoreRemoved instead of a lookup's error, if the handle has had a store."""
        if self.incarnation is not None:
            self._check_history()
            raise StoreRemoved(to_message(error)) from None
