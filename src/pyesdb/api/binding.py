"""A store id, and the store that was found under it first.

A handle of a store is made without looking for the store. Its first call finds it, and from then on
the handle belongs to that history: another store that is created later under the same id is not
taken for it.
"""

from typing import Generic, TypeVar

from pyesdb.api.backend import RunningStore
from pyesdb.model.errors import HistoryChanged, PyesdbError, StoreRemoved
from pyesdb.model.results import StoreInfo

S = TypeVar("S", bound=RunningStore)


class Binding(Generic[S]):
    """What a handle of a store is bound to."""

    last: S
    """The store that answered the last call. Only after a call that has found the store."""

    def __init__(self, store_id: str) -> None:
        self.store_id = store_id
        self.store: S | None = None
        """The same; None before."""
        self._incarnation: int | None = None

    def bind(self, found: S) -> S:
        """Use a store from now on; raises StoreRemoved if it is another one than before."""
        self._check_history()
        if self._incarnation is None:
            self._incarnation = found.incarnation
        elif self._incarnation != found.incarnation:
            raise self._replaced()
        self.store = self.last = found
        return found

    def checked(self, info: StoreInfo) -> StoreInfo:
        """A description of this store; raises StoreRemoved if it is that of another one."""
        self._check_history()
        if info.incarnation != self._incarnation:
            raise self._replaced()
        return info

    def _check_history(self) -> None:
        """Raise HistoryChanged if the server has lost the history of this handle.

        The incarnation does not show that, because an older copy of the store has the same one.
        """
        if self.store is not None and isinstance(ended := self.store.ended, HistoryChanged):
            raise ended.with_traceback(None)

    def _replaced(self) -> StoreRemoved:
        return StoreRemoved(
            f"store {self.store_id!r} was removed, and another store has its id now: get a new "
            "handle with store()"
        )

    def error(self, error: PyesdbError) -> PyesdbError:
        """The error of a search that found nothing: a store that was there before was removed."""
        if self._incarnation is not None and error.code == "store_not_found":
            self._check_history()
            return StoreRemoved(str(error))
        return error
