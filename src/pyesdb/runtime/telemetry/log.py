"""The package's loggers, which are silent unless the application configures logging.

Invariants: a line reports work only after it is done. It may name stores, but no streams or events.
"""

import logging
import math
import threading
from collections import Counter
from contextvars import ContextVar
from time import monotonic
from typing import Self

from pyesdb.model.root_logger import logger

backup_logger = logger.getChild("backup")
client_logger = logger.getChild("client")
cluster_logger = logger.getChild("cluster")
selection_logger = logger.getChild("selection")
server_logger = logger.getChild("server")
store_logger = logger.getChild("store")
worker_logger = logger.getChild("worker")

SUMMARY_EVERY_S = 60.0
"""The minimum interval between two lines about recurring work, such as uploading bases."""
_NAMED_MAX = 3

_is_summarized = ContextVar("pyesdb_is_summarized", default=False)


def log_done(
    log: logging.Logger, began: float, text: str, *values: object, **fields: object
) -> None:
    """Log finished work with its duration since `began`. Inside a `Summary`, log at DEBUG."""
    level, duration_s = logging.DEBUG if _is_summarized.get() else logging.INFO, monotonic() - began
    extra = {**fields, "duration_s": round(duration_s, 3)}
    text += " in %.3f s."
    log.log(level, text, *values, duration_s, extra=extra, stacklevel=2)


class Summary:
    """Logs one line for the same work on many stores. The first %s of `text` names the stores.

    As a context manager, it writes its line at the end of the block, also after an error.
    """

    def __init__(self, log: logging.Logger, text: str, *values: object) -> None:
        self._log, self._text, self._values = log, text, values
        self._mutex = threading.Lock()
        self._stores: dict[str, int | None] = {}
        self._counts = Counter[str]()
        self._work_s = self._pending_since = 0.0
        self._logged_at = -math.inf

    def __enter__(self) -> Self:
        self._began_at, self._was_summarized = monotonic(), _is_summarized.get()
        _is_summarized.set(True)
        return self

    def __exit__(self, *_: object) -> None:
        _is_summarized.set(self._was_summarized)
        self._work_s = monotonic() - self._began_at
        self.flush()

    @property
    def is_pending(self) -> bool:
        """Whether any work is not logged yet."""
        return bool(self._stores)

    def add(
        self, store_id: str, position: int | None = None, work_s: float = 0.0, **counts: int
    ) -> None:
        """Count a store whose work is done. The line reports the sums of `work_s` and `counts`."""
        with self._mutex:
            self._pending_since = self._pending_since if self._stores else monotonic()
            self._stores[store_id] = position
            self._counts.update({name: int(count) for name, count in counts.items()})
            self._work_s += work_s

    def flush_if_due(self, *, expects_more: bool = False) -> None:
        """Write the line unless the previous one is recent. `expects_more` delays it further."""
        since = self._pending_since if expects_more else self._logged_at
        if monotonic() - since >= SUMMARY_EVERY_S:
            self.flush()

    def flush(self) -> None:
        """Write the line, if any store was added since the previous line."""
        with self._mutex:
            if not self._stores:
                return
            stores, counts, began = self._stores, self._counts, monotonic() - self._work_s
            self._stores, self._counts, self._work_s = {}, Counter[str](), 0.0
            self._logged_at = monotonic()
        names = ", ".join(list(stores)[:_NAMED_MAX]) + ", ..." * (len(stores) > _NAMED_MAX)
        fields: dict[str, object] = {"stores": len(stores)}
        if len(stores) == 1:
            fields["store"] = names
            if stores[names] is not None:
                fields["position"] = stores[names]
        subject = f"store {names}" if len(stores) == 1 else f"{len(stores):,} stores ({names})"
        log_done(self._log, began, self._text, subject, *self._values, **fields, **counts)
