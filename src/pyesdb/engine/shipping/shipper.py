"""The shipper of a directory: runs rounds, and runs bases and folds on separate threads."""

import threading
import time
from collections.abc import Callable, Collection, Generator
from contextlib import ExitStack, contextmanager, suppress
from queue import Empty, SimpleQueue

from pyesdb.engine.node.backups.journals import SHIPPER_LOCK
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import bases, control, folding, objects
from pyesdb.engine.shipping.bases import BaseOrder
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.rounds import TAKE_OVER_BASE_ROUNDS, Options, RoundRunner
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.model.continuous_backup import ROUND_S, WINDOW_S, BackupWindow
from pyesdb.model.errors import Ended, InvalidConfig, PyesdbError, StoreNotFound, Unavailable
from pyesdb.runtime.concurrency.background import in_background
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import logger

FOLD_EVERY_US = 3_600_000_000
FOLD_BYTES = 256 << 20
"""Packs are folded earlier at this size, because each restore downloads every pack."""
STOP_S = 60.0
"""How long an orderly stop waits for the last round."""
_BASE_THREADS = 2
"""Two threads, so that a large store's base does not delay a new store's first base."""
_BACK_OFF = 10
"""A failed base or fold waits this many times its duration, because both can be expensive."""
_BACK_OFF_MAX_S = 600.0
_POLL_S = 0.2
_GRACE_US = 5_000_000


class _Stopped(Exception):
    """Raised at shutdown to abort work that the next shipper can redo."""


class Shipper:
    """Ships the stores of a node to a bucket. Use `running`, or call `ship`; then `close` it."""

    def __init__(
        self,
        node: Node,
        url: str,
        *,
        round_s: float = ROUND_S,
        window_s: float = WINDOW_S,
        name: str = "single",
        is_home: Callable[[int], bool] = lambda _: True,
    ) -> None:
        """Raises InvalidConfig for a wrong URL, or if the directory has a shipper."""
        node.check_writable()
        objects.load_zstd()
        self.url, self._node = url, node
        self._options = Options(round(round_s * 1e6), round(window_s * 1e6), name, is_home)
        self._view = BucketView(open_bucket(url, node.database))
        self._lock = node.lock_file(SHIPPER_LOCK)
        report = control.read_report(node)
        self._rounds = RoundRunner(
            node, self._view, self._options, report.complete_until if report else now_us()
        )
        self._orders = SimpleQueue[BaseOrder]()
        self._rounds.on_order = self._orders.put
        self._mutex = threading.RLock()
        """Held during a round. It guards the view."""
        self._flushes: list[tuple[int, threading.Event]] = []
        self._stop, self._wake, self._fold_wanted = (threading.Event() for _ in range(3))
        self._has_threads = self._is_on = False
        self._errors: dict[str, str] = {}
        self._aged_at = self._fold_due_since = 0
        self._has_expired = False
        if not self._lock.try_acquire(self):
            raise InvalidConfig(
                "Another shipper is backing up this directory. Stop it before you start a new one."
            )
        node.shipper = self

    def close(self) -> None:
        """Save the last report, and release the directory's lock for the next shipper."""
        if self._node.shipper is self:
            self._save_report(is_running=False)
            self._node.shipper = None
            self._rounds.stores.close()
            self._lock.release_and_close(self)

    # -- steps

    def ship(self) -> None:
        """Do all due work on this thread. Raise an error if the bucket still lacks changes."""
        self._catch_up()
        if self._fold_wanted.is_set():
            self.fold()
        self._check_complete()

    def _catch_up(self) -> None:
        for store in self._rounds.stores.active:
            store.retry_at = 0.0
        self._run_round(None)
        for _ in range(3):  # a base may be outdated when it arrives, for example by an erasure
            if not self._rounds.orders:
                break
            with suppress(Empty):
                while True:
                    self._write_base(self._orders.get_nowait())
            while self._has_threads and len(self._rounds.orders) > len(self._rounds.written):
                time.sleep(_POLL_S / 10)
            self._run_round(None)

    def _check_complete(self) -> None:
        if behind := [store for store in self._rounds.stores.active if store.behind]:
            reason = max(store.error for store in behind)
            raise Unavailable(reason or f"The bucket lacks changes of {behind[0].record.store_id}.")

    def fold(self) -> None:
        """Fold the packs now, and delete what has expired or was erased."""
        drafts, window_us = self._node.layout.drafts, self._options.window_us
        try:
            with self._record_errors("fold"), typed_errors(drafts):
                folding.fold(self._view.bucket, drafts, window_us, self._check_running)
                self._has_expired = False
        finally:
            with self._mutex:
                self._rounds.must_refresh = True
                self._fold_wanted.clear()

    def _run_round(self, urgent: Collection[int] | None) -> None:
        with self._mutex:
            try:
                with self._record_errors("round"), typed_errors(self._node.base):
                    if not (self._is_on and control.bucket_url(self._node)):
                        control.switch_on(self._node, self.url)
                        self._is_on = True
                    self._rounds.run(urgent)
                    self._plan_upkeep(now_us())
            finally:
                self._save_report(is_running=True)

    def _plan_upkeep(self, now: int) -> None:
        """Order the bases and the fold that are due."""
        view, options = self._view, self._options
        if abs(now - self._aged_at) >= FOLD_EVERY_US:  # idle stores age, too
            self._rounds.must_refresh |= bool(self._aged_at)  # the bucket may have been emptied
            self._aged_at = now
            for store in self._rounds.stores.all.values():
                self._rounds.order_if_due(store, now)
            cutoff = now - options.window_us
            self._has_expired = options.is_home(0) and any(
                history.has_expired(cutoff) for history in view.index.stores.values()
            )
        is_old = view.oldest is not None and abs(now - view.oldest) >= FOLD_EVERY_US
        is_urgent = view.erased or view.lost or folding.is_interrupted(view)
        if not (is_old or is_urgent or self._has_expired or view.size >= FOLD_BYTES):
            self._fold_due_since = 0
            self._errors.pop("fold", None)
            return
        self._fold_due_since = self._fold_due_since or now
        self._rounds.must_refresh = True
        is_overdue = now - self._fold_due_since > TAKE_OVER_BASE_ROUNDS * options.round_us
        if options.is_home(0) or is_overdue:
            self._fold_wanted.set()

    def _write_base(self, order: BaseOrder) -> None:
        rounds, record = self._rounds, order.store.record
        newest, began = self._view.newest_span(record.incarnation), time.monotonic()
        if newest and newest.bases[-1].point.time > order.after:  # another node was faster
            del rounds.orders[record.incarnation]
            return
        check = self._check_running if order.span else self._node.check
        try:
            check()
            result = bases.write_base(
                self._node, self._view.bucket, order, rounds.packer.session, check
            )
        except Exception as error:  # noqa: BLE001  (the next round orders the base again)
            if not isinstance(error, (_Stopped, Ended, StoreNotFound)):
                if self._has_threads:
                    order.store.retry_at = time.monotonic() + self._back_off_s(began)
                order.store.error = f"Store {record.store_id} has no new base: {error}"
                logger.error("%s", order.store.error, exc_info=not isinstance(error, PyesdbError))
            del rounds.orders[record.incarnation]
        else:
            rounds.written[record.incarnation] = result
            if self._orders.empty():
                self._wake.set()

    def _back_off_s(self, began: float) -> float:
        pause_s = min(_BACK_OFF * (time.monotonic() - began), _BACK_OFF_MAX_S)
        return max(pause_s, self._options.round_us / 1e6)

    def _check_running(self) -> None:
        if self._stop.is_set():
            raise _Stopped

    # -- status

    @contextmanager
    def _record_errors(self, step: str) -> Generator[None]:
        """Keep a step's error for the status. In the background, log each new error."""
        try:
            yield
        except _Stopped:
            raise
        except Exception as error:
            message = str(error) or repr(error)
            if self._has_threads and self._errors.get(step) != message:
                is_bug = not isinstance(error, PyesdbError)
                logger.error("Continuous backup fails: %s", message, exc_info=is_bug)
            self._errors[step] = message
            raise
        if self._errors.pop(step, None):
            logger.info("Continuous backup works again.")

    def _save_report(self, *, is_running: bool) -> None:
        stores = list(self._rounds.stores.active)
        times = [store.behind[1] for store in stores if store.behind]
        errors = [*self._errors.values(), *(store.error for store in stores if store.error), ""]
        valid_until = now_us() + self._options.round_us + _GRACE_US if is_running else 0
        complete_until = min([self._rounds.checked, *times])
        report = control.Report(complete_until, valid_until, len(times), errors[0])
        control.save_report(self._node, report)

    def windows(self, store_id: str | None) -> list[BackupWindow]:
        """See `node.context.Shipper`."""
        if not self._mutex.acquire(timeout=ROUND_S):
            raise Unavailable("The shipper is waiting for the bucket. Try again.")
        try:
            generation = self._view.generation
            self._rounds.must_refresh |= self._view.refresh().generation != generation
            return self._view.windows(store_id)
        finally:
            self._mutex.release()

    def flush(self, incarnation: int, timeout_s: float) -> None:
        """See `node.context.Shipper`."""
        if not self._has_threads:
            with suppress(PyesdbError):  # the status shows the error
                self.ship()
        elif "round" not in self._errors:
            self._flushes.append((incarnation, done := threading.Event()))
            self._wake.set()
            done.wait(timeout_s)

    # -- threads

    @contextmanager
    def running(self) -> Generator[None]:
        """Ship in the background within a `with` block, and ship the remaining changes on exit."""
        self._has_threads = True
        threads = [
            (self._run_folds, "pyesdb-fold", 1.0),
            *[(self._run_bases, "pyesdb-base", 1.0)] * _BASE_THREADS,
            (self._run_rounds, "pyesdb-ship", STOP_S),
        ]
        with ExitStack() as stack:
            for work, name, wait_s in threads:
                stack.enter_context(in_background(work, name, self._stop, wait_s))
            try:
                yield
            finally:
                stopped_at = now_us()
                self._stop.set()
                self._wake.set()
        stores = list(self._rounds.stores.active)
        if self._rounds.checked < stopped_at or any(store.behind for store in stores):
            logger.error("The bucket may lack the last changes. The next start ships them.")

    def _run_rounds(self) -> None:
        while not self._stop.is_set():
            began = time.monotonic()
            flushes = [self._flushes.pop() for _ in range(len(self._flushes))]
            with suppress(Exception):  # `_record_errors` has logged the error
                self._run_round({incarnation for incarnation, _ in flushes})
            for _, done in flushes:
                done.set()
            self._wake.wait(began + self._options.round_us / 1e6 - time.monotonic())
            self._wake.clear()
        with suppress(Exception):
            self._catch_up()

    def _run_bases(self) -> None:
        while not self._stop.is_set():
            with suppress(Empty):
                self._write_base(self._orders.get(timeout=_POLL_S))

    def _run_folds(self) -> None:
        while not self._stop.is_set():
            if self._fold_wanted.wait(_POLL_S):
                began = time.monotonic()
                try:
                    self.fold()
                except Exception:  # noqa: BLE001  (`_record_errors` has logged the error)
                    self._stop.wait(self._back_off_s(began))
