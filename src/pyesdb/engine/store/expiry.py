"""Decides when a store's `max_age` is applied: periodically, and before a read after a pause.

Invariants:
- A check commits only if the machine has work to do. A needless commit would wake the workers.
- No read fails because the check cannot commit.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Protocol

from pyesdb.engine.machine.expiry import DUE_EXPIRY_SINCE, HAS_STREAM_LIMITS, find_next_expiry
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.calls.outcomes import Done, Outcome
from pyesdb.model.commands import DUE_STREAMS, Command, Expire, with_digest
from pyesdb.model.config import StoreConfig
from pyesdb.model.errors import PyesdbError, StoreFrozen
from pyesdb.model.ids import uuid7_bytes
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import store_logger as logger

Submit = Callable[[Command, float], Outcome]
STEP = 1000
"""One entry visits at most this many events or streams."""
VALID_S = 35.0
"""How long reads rely on a check. In a busy store, the periodic task renews it before then."""
READ_WAIT_S = 2.0
"""How long a read waits for the commits of its check. The periodic task does the rest."""


class _Store(Protocol):
    """The parts of `StoreRuntime` that a check needs."""

    store_id: str
    config: StoreConfig
    applier: Applier
    end_error: PyesdbError | None

    def peek[T](self, question: Callable[[Reader], T], *, is_brief: bool = False) -> T: ...


def expire_all_streams(
    submit: Submit, timeout_s: float, check_cancelled: Callable[[], None]
) -> None:
    """Apply `max_age` with a full walk, calling `check_cancelled` before each step."""
    after: int | None = 0
    while after is not None:
        check_cancelled()
        after = _submit_step(submit, after, timeout_s)


def _submit_step(submit: Submit, after: int, timeout_s: float) -> int | None:
    outcome = submit(with_digest(Expire, uuid7_bytes(), now_us(), after, STEP), timeout_s)
    return outcome.value if isinstance(outcome, Done) else None


class Expiry:
    """The checks of one store. Any thread or process may run one at any time."""

    __slots__ = (
        "_checked",
        "_due_at",
        "_has_stream_limits",
        "_is_old",
        "_store",
        "_submit",
        "valid_until",
    )

    def __init__(self, store: _Store, submit: Submit, *, checks_reads: bool) -> None:
        self._store, self._submit = store, submit
        self.valid_until = -inf if checks_reads else inf
        """After this time (monotonic seconds), a read must call `check_before_read`."""
        self._has_stream_limits = False
        self._is_old = False
        """Whether the file's machine version needs a walk through the streams for each check."""
        self._checked: tuple[int, StoreConfig] | None = None
        """The newest entry and the settings at the last check."""
        self._due_at: float = inf
        """The time (us) after which the next event expires, as of the last check."""

    @property
    def has_limit(self) -> bool:
        """Whether a `max_age` is known. Writes and checks find the limits of other processes."""
        store = self._store
        return (
            store.config.max_age is not None
            or self._has_stream_limits
            or HAS_STREAM_LIMITS in store.applier.known.meta
        )

    @property
    def is_due(self) -> bool:
        """Whether a check may find an expired event. This needs no query."""
        store, applier = self._store, self._store.applier
        may_have_limit = applier.is_open and applier.file_version < DUE_EXPIRY_SINCE
        if not (self.has_limit or may_have_limit) or self._is_stopped:
            return False
        return self._checked != (applier.newest_entry, store.config) or now_us() > self._due_at

    @property
    def _is_stopped(self) -> bool:
        control = self._store.applier.control
        return self._store.end_error is not None or (control is not None and control.frozen)

    def detect_limit(self, reader: Reader) -> bool:
        """Return whether the store has any `max_age`. If not, that completes a check."""
        checked = self._store.applier.newest_entry, self._store.config
        meta = dict(reader.all("meta"))
        self._is_old = meta["machine"] < DUE_EXPIRY_SINCE
        self._has_stream_limits = HAS_STREAM_LIMITS in meta or (
            self._is_old and bool(reader.all("has_retention")[0][0])
        )
        if self.has_limit:
            return True
        self._checked, self._due_at = checked, inf
        self._renew()
        return False

    def detect_limit_after_read(self, reader: Reader) -> bool:
        """Like `detect_limit`, but needs no query if the read has found the file unchanged.

        With many tenants, most reads follow a pause, and a second query would double their cost.
        """
        applier = self._store.applier
        if applier.knows_last_read(reader) and applier.file_version >= DUE_EXPIRY_SINCE:
            return self.has_limit
        return self.detect_limit(reader)

    def check(self) -> None:
        """Hide the expired events, if there are any. In a frozen store, nothing expires."""
        if self._store.end_error is None and self._store.peek(self.detect_limit, is_brief=True):
            self._hide_expired(inf)
            self._renew()

    def is_needed_before_read(self) -> bool:
        """Whether the store has a `max_age`, and no recent check is still valid."""
        if time.monotonic() <= self.valid_until:
            return False
        return self._store.peek(self.detect_limit, is_brief=True)

    def check_before_read(self, timeout_s: float | None = None) -> None:
        """Like `check`, unless a recent check is still valid. Uses up to half of the timeout."""
        if not self.is_needed_before_read():
            return
        store = self._store
        wait_s = min(READ_WAIT_S, (store.config.timeout if timeout_s is None else timeout_s) / 2)
        try:
            self._hide_expired(time.monotonic() + wait_s)
        except PyesdbError as error:
            logger.warning("Reads of store %s may return expired events: %s", store.store_id, error)
        self._renew()

    def _renew(self) -> None:
        self.valid_until = max(self.valid_until, time.monotonic() + VALID_S)

    def _hide_expired(self, deadline: float) -> None:
        if self._is_stopped:
            return
        store, now = self._store, now_us()
        checked = store.applier.newest_entry, store.config
        due_at = store.peek(partial(_read_due_time, store.config, now), is_brief=not self._is_old)
        self._checked, self._due_at = checked, due_at
        after = DUE_STREAMS if now > due_at else None
        with suppress(StoreFrozen):
            while after is not None and (left_s := deadline - time.monotonic()) > 0:
                after = _submit_step(self._submit, after, min(left_s, store.config.timeout))


def _read_due_time(config: StoreConfig, now: int, reader: Reader) -> int:
    """Return the time (us) after which a step may have work to do."""
    meta = dict(reader.all("meta"))
    max_age = None if config.max_age is None else round(config.max_age * 1e6)
    if meta["machine"] < DUE_EXPIRY_SINCE:
        return 0 if reader.all("has_expired", now, max_age)[0][0] else now
    return find_next_expiry(reader.all, meta, max_age, STEP)
