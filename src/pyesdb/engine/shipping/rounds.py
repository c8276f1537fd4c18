"""Runs shipping rounds, which compare the changed stores with the bucket and ship the difference.

Invariants: a journal is trimmed only up to an entry that the bucket has. A round without a change
sends no request. A base is recorded only after the other stores' earlier entries.
"""

from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from functools import partial
from time import monotonic
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.engine.node.backups.backup import settings_of
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import bases, folding, objects
from pyesdb.engine.shipping.bases import BaseOrder, WrittenBase
from pyesdb.engine.shipping.history import PURGED, Change, Description, Point, Span
from pyesdb.engine.shipping.local_stores import LocalStore, LocalStores
from pyesdb.engine.shipping.packing import PackWriter
from pyesdb.engine.shipping.report import Report
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.store.reading.poll import events_at
from pyesdb.model.durations import to_us
from pyesdb.model.errors import PyesdbError, StoreNotFound, StoreRemoved, Unavailable
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import Summary
from pyesdb.runtime.telemetry.log import backup_logger as logger

PART_BYTES = 4 << 20
"""The entries of a store are read and compressed in parts of this size."""
IDLE_US = 60_000_000
"""A store stays active for this long after a change, because a check costs less than settling."""
TAKE_OVER_ROUNDS, TAKE_OVER_BASE_ROUNDS = 4, 60
"""After this many rounds, any replica ships the entries or base that the bucket still lacks."""


class Options(NamedTuple):
    """The settings of a shipper."""

    round_us: int
    name: str
    """The name of this node's sequence of packs."""
    is_home: Callable[[int], bool]
    """Whether this node is an incarnation's primary shipper. The one for the catalog (0) folds."""


class RoundRunner:
    """Runs one node's shipping rounds. Other threads may only finish or drop orders for bases."""

    def __init__(
        self,
        node: Node,
        view: BucketView,
        options: Options,
        previous: Report,
        on_order: Callable[[BaseOrder], None],
    ) -> None:
        self._node, self._view, self._options, self._on_order = node, view, options, on_order
        self.stores = LocalStores(node)
        self.packer = PackWriter(node, view, options.name)
        self.packer.confirmation = previous.confirmation
        self._orders: dict[int, BaseOrder] = {}
        """The bases that are being written, by incarnation."""
        self._written_bases: dict[int, WrittenBase] = {}
        """The results of `_orders`, until a pack has recorded them."""
        self._must_refresh = True
        """Whether the next round reads the bucket even if no store has changed."""
        self.checked_at = previous.complete_until
        """When the last successful round began."""
        self._initial_checked_at = previous.complete_until
        """The initial value of `checked_at`. It may be a guess, or refer to another bucket."""
        self._window_us = 0
        """The backup window of the current or last round."""
        self.position = 0
        """The position of the catalog that the last successful round has shipped."""
        self._generation = -1
        self._new_bases = Summary(logger, "Backed up %s to the bucket as a new base")

    def run(self, window_us: int, urgent: Collection[int] | None = ()) -> None:
        """Run a round. Ship the `urgent` incarnations (None: all) even on a secondary node."""
        results = dict(self._written_bases)  # first, so that none has an entry from after `began`
        began, replication, self._window_us = now_us(), self._node.replication, window_us
        if replication and replication.stale_since(0) is not None:
            raise Unavailable("This node has no majority, so its replicas may be behind.")
        self.packer.begin_round(began)
        self.stores.scan()
        self.packer.position = self.stores.position
        without_base = {order.store for order in list(self._orders.values()) if not order.span}
        unrecorded = {store for store in without_base if store.record.incarnation in results}
        candidates = self.stores.active - (without_base - unrecorded)
        changed = {store for store in candidates if self._detect_change(store)}
        if changed or self._must_refresh or self._has_other_changes():
            self._must_refresh = True  # until this round has succeeded
            self._view.refresh()
            self.packer.check_only_shipper()
            changed |= self._compare_catalog()
            waiting = set(self.stores.active)
            waiting -= self._ship_each(changed - unrecorded, urgent)
            recorded = self._record_bases(results, waiting, began)
            waiting = (waiting | recorded) - self._ship_each(recorded, urgent)
            self._write_last_pack(waiting, self._complete_until(waiting, began))
            for store in changed | recorded:
                self._on_shipped(store, began)
            self._generation, self.position = self._view.generation, self.stores.position
            self._must_refresh = False
        self.checked_at = began
        if not any(store.behind for store in self.stores.active):
            self.packer.confirm(began)
        self._new_bases.flush_if_due(expects_more=self.has_orders)

    def close(self) -> None:
        """Close the stores' files, and log the last bases."""
        self.stores.close()
        self._new_bases.flush()

    def request_refresh(self) -> None:
        """Make the next round read the bucket, even if no store has changed."""
        self._must_refresh = True

    def retry_now(self) -> None:
        """Allow failed bases to be retried immediately."""
        for store in self.stores.active:
            store.retry_at = 0.0

    @property
    def has_orders(self) -> bool:
        """Whether any ordered base has not been recorded in a pack yet."""
        return bool(self._orders)

    @property
    def is_writing_bases(self) -> bool:
        """Whether an ordered base has no result yet."""
        return len(self._orders) > len(self._written_bases)

    def awaits_first_base(self, incarnation: int) -> bool:
        """Whether a store's entries wait for the base that begins their span."""
        order = self._orders.get(incarnation)
        return order is not None and not order.span

    def finish_order(self, order: BaseOrder, result: WrittenBase) -> None:
        """Accept an uploaded base. The next round records it."""
        self._written_bases[order.store.record.incarnation] = result

    def drop_order(self, order: BaseOrder) -> None:
        """Drop an order that has produced no base. A later round may repeat the order."""
        del self._orders[order.store.record.incarnation]

    def _complete_until(self, waiting: set[LocalStore], began: int) -> int:
        """See `Pack.complete_until`. The pack has no entries of the `waiting` stores."""
        # A store with a gap does not lower the time, because its restore reports the gap.
        behind = [(store.record.incarnation, store.behind[1]) for store in waiting if store.behind]
        times = [time for key, time in behind if self._to_gap(key)]
        return 0 if self._initial_checked_at in times else min([began, *times])

    def _write_last_pack(self, waiting: set[LocalStore], complete_until: int) -> None:
        self.packer.changes += self._mark_unreadable_stores()
        behind = sorted(store.record.incarnation for store in waiting if store.behind)
        self.packer.write(complete_until, behind)

    def _has_other_changes(self) -> bool:
        if self.packer.has_later_entries:
            return True
        erasures = self._node.catalog.shipping.erasures  # this node may have to fold for them
        is_erasing = any(map(self._has_pending_erasure, erasures))
        has_results = bool(self._written_bases or self._mark_unreadable_stores())
        return is_erasing or has_results or self.position != self.stores.position

    def _mark_unreadable_stores(self) -> list[Change]:
        """Return gap markers for unreadable stores, to which other processes may still write."""
        if self._node.replication:  # another replica ships them
            return []
        failed = [store.record for store in self.stores.active if store.error and not store.state]
        return [
            gap for record in failed if record.ready for gap in self._to_gap(record.incarnation)
        ]

    def _to_gap(self, incarnation: int) -> list[Change]:
        """The change that marks a gap after the newest span, unless the gap is marked already."""
        span = self._view.newest_span(incarnation)
        if span is None or span.has_gap:
            return []
        return [Change(incarnation, span=span.id, has_gap=True)]

    @contextmanager
    def _isolate_failure(self, store: LocalStore) -> Generator[None]:
        """Keep the failure of one store from stopping the others."""
        try:
            yield
        except (PyesdbError, OSError) as error:
            self._node.check()
            store.state, store.behind = None, store.behind or (0, self.checked_at)
            if not isinstance(error, (StoreRemoved, StoreNotFound)):
                store.error = f"Store {store.record.store_id} is not backed up: {error}"

    def _detect_change(self, store: LocalStore) -> bool:
        """Read a store's state. Returns whether the bucket lacks any of the store's changes."""
        self.stores.active.add(store)
        with self._isolate_failure(store):
            store.state = self.stores.read_state(store)
            store.update_key()
            if store.state is not None and not self._is_shipped(store):
                store.behind = store.behind or (store.state.seq, self.checked_at)
                return True
            store.mark_shipped()
            span = self._view.newest_span(store.record.incarnation)
            if span is None or abs(now_us() - span.end.time) >= IDLE_US:
                self.stores.settle(store)
        return False

    def _find_usable_span(self, store: LocalStore) -> Span | None:
        """The newest span, unless an erasure or a new key has ended the span."""
        incarnation = store.record.incarnation
        span = self._view.newest_span(incarnation)
        is_erased = self._has_pending_erasure(incarnation)
        return None if span is None or span.key != store.key or is_erased else span

    def _has_pending_erasure(self, incarnation: int) -> bool:
        requested = self._node.catalog.shipping.erasures.get(incarnation, 0)
        return requested > self._view.get_erasure(incarnation)

    def _is_shipped(self, store: LocalStore) -> bool:
        span, state = self._find_usable_span(store), store.state
        if state is None:
            return True
        if span is None or span.has_gap:
            return not store.record.ready  # a store in the trash gets no base
        if not store.record.ready and state.seq < span.end.seq:
            return True  # another replica has shipped more
        if not state.chain:  # the last entry waits, and the store's home has probably shipped it
            return span.end.seq >= state.seq and not span.lost
        return span.end.chain == state.chain and not span.lost

    def _compare_catalog(self) -> set[LocalStore]:
        """Add changed records and erasures to the pack. Returns further stores to ship."""
        is_reloaded = self._generation != self._view.generation
        if not is_reloaded and self.position == self.stores.position:
            return set()
        catalog, stores = self._node.catalog, self.stores.all
        purged = {key: PURGED for keys in catalog.purged_by_id().values() for key in keys}
        erasures = catalog.shipping.erasures | purged
        for key, erasure in erasures.items():
            if erasure > self._view.get_erasure(key) and not catalog.is_ready(key):
                self.packer.changes.append(Change(key, erasure=erasure))
        records, _ = catalog.changed_after(0 if is_reloaded else self.position)
        ids = {record.store_id for record in records}
        if ids:
            self._record_vanished_stores(erasures)
            for key in sorted({key for id_ in ids for key in catalog.list_incarnations(id_)}):
                if key in stores and not self._awaits_replacement(stores[key].record):
                    self._add_description(stores[key])
        candidates = (
            stores.values() if is_reloaded else [stores[key] for key in erasures if key in stores]
        )
        return {
            store
            for store in candidates
            if not self._is_shipped(store) and self._detect_change(store)
        }

    def _awaits_replacement(self, record: Record) -> bool:
        """Whether a removal must wait, because a restore would lack both stores of a set-back."""
        current = self._node.catalog.get(record.store_id)
        if record.ready or not record.is_replaced or current is None:
            return False
        is_starting = current.exists and current.incarnation not in self.stores.all
        return is_starting or current.incarnation == record.incarnation

    def _add_description(self, store: LocalStore) -> None:
        node, record = self._node, store.record
        history = self._view.index.stores.get(record.incarnation)
        previous = history.descriptions[-1].position if history and history.descriptions else 0
        template = node.catalog.template(record.template) if record.template else None
        revision = template.revision if template else 0
        position = max(record.incarnation, record.revision, record.removal, revision)
        is_erased = self._has_pending_erasure(record.incarnation)
        if position <= previous or (not record.ready and (is_erased or not previous)):
            return
        if history and 0 < previous < record.recovered < position:
            # Rights belong to ids, so record a new id with the time of the recovery itself.
            recovered = {"position": record.recovered, "time": self._event_time(record.recovered)}
            renamed = replace(history.descriptions[-1], store_id=record.store_id, removed=0)
            self.packer.changes.append(Change(record.incarnation, replace(renamed, **recovered)))
        time, settings = self._event_time(position), settings_of(record, template)
        fields = time, record.store_id, record.created, settings
        description = Description(position, *fields, 0 if record.ready else record.removed)
        if record.is_replacement and not (history and history.spans):
            own = {old.incarnation for old in record.continues if old.store_id == record.store_id}
            earlier = own.intersection(node.catalog.list_incarnations(record.store_id))
            description = replace(description, replaces=tuple(sorted(earlier, reverse=True)))
        self.packer.changes.append(Change(record.incarnation, description))
        if not node.replication and store.was_removed_without_journal():
            self.packer.changes += self._to_gap(record.incarnation)

    def _event_time(self, position: int) -> int:
        """The time of an event of the catalog."""
        system = self._node.system
        events = system.peek(partial(events_at, source=system, positions=[position]))
        return to_us(events[0].created) if events else now_us()

    def _record_vanished_stores(self, erasures: dict[int, int]) -> None:
        """Record the removal of stores that were erased before any round saw them in the trash."""
        stores, now = self._view.index.stores, now_us()
        for key in self._node.catalog.erased_among(stores.keys() - self.stores.all.keys()):
            history = stores[key]
            is_erased = erasures.get(key, 0) > history.erasure
            if history.descriptions and history.exists_at(None) and not is_erased:
                last = history.descriptions[-1]
                removed = replace(last, position=last.position + 1, time=now, removed=now)
                self.packer.changes += Change(key, removed), *self._to_gap(key)  # journal is gone

    def _record_bases(
        self, results: dict[int, WrittenBase], waiting: set[LocalStore], began: int
    ) -> set[LocalStore]:
        """Record bases in a pack, and return the stores whose entries must follow.

        Removes a store from `waiting` if its new base has all its changes.
        """
        finished: list[int] = []
        for key, (base, change, _, _) in results.items():
            order, span = self._orders[key], self._view.newest_span(key)
            if order.erasure < self._view.get_erasure(key):
                self._view.bucket.delete([base.name])
            elif now_us() - base.point.time > folding.ORPHAN_US // 2:
                pass  # a fold may be about to delete the base
            elif not order.span:
                self.packer.changes.append(change)
                if order.store.state and order.store.state.chain == base.point.chain:
                    waiting.discard(order.store)
            elif span and span is self._find_usable_span(order.store) and span.id == order.span:
                if span.end.seq >= base.point.seq:
                    self.packer.changes.append(change)
                elif not span.has_gap and key in self.stores.all:
                    continue  # the entries up to the base come first
            finished.append(key)
        changes = {id(change) for change in self.packer.changes}
        if finished:
            has_more = any(self._orders[key].store in waiting for key in finished)
            self._write_last_pack(waiting, 0 if has_more else self._complete_until(waiting, began))
        for key in finished:
            base, change, position, work_s = self._written_bases[key]
            if id(change) in changes:
                store_id = self._orders[key].store.record.store_id
                self._new_bases.add(store_id, position, work_s, bytes=base.size)
            del self._written_bases[key], self._orders[key]
        stores = filter(None, map(self.stores.all.get, finished))
        return {store for store in stores if self._detect_change(store)}

    def _is_home_or_overdue(self, store: LocalStore, rounds: int) -> bool:
        waited_us = now_us() - store.behind[1] if store.behind else 0
        is_overdue = waited_us > rounds * self._options.round_us
        return is_overdue or self._options.is_home(store.record.incarnation)

    def _ship_each(
        self, stores: set[LocalStore], urgent: Collection[int] | None
    ) -> set[LocalStore]:
        """Ship stores, and return those that have nothing left."""
        return {
            store
            for store in stores
            if self._ship(store, is_urgent=urgent is None or store.record.incarnation in urgent)
        }

    def _ship(self, store: LocalStore, *, is_urgent: bool) -> bool:
        """Add a store's entries to the pack, or order a base. Return True if nothing is left."""
        key, state, span = store.record.incarnation, store.state, self._find_usable_span(store)
        if state is None or self._is_shipped(store):
            return state is not None
        if span and store.behind and span.end.seq >= store.behind[0] and span.end.seq < state.seq:
            store.behind = state.seq, max(store.behind[1], min(span.end.time, self.checked_at))
        if not (is_urgent or self._is_home_or_overdue(store, TAKE_OVER_ROUNDS)):
            return False
        if not state.chain:
            with self._isolate_failure(store):
                store.state = self.stores.apply_waiting(store)
            return self._ship(store, is_urgent=is_urgent)
        if span and self._add_entries(store, span, state):
            store.unlinked_rounds = 0
            return store.state is not None
        if span and self._may_link_later(store, span, state):
            return False
        self.packer.changes += self._to_gap(key)
        if span and not is_urgent and bases.is_delayed(self._view.index.stores[key], now_us()):
            store.error = (
                f"The journal of store {store.record.store_id} keeps losing entries, so its next "
                "base is delayed. Check the free disk space, and the log messages of its writers."
            )
        elif self._is_home_or_overdue(store, TAKE_OVER_BASE_ROUNDS):
            self._request_base(store, "")
        return False

    def _may_link_later(self, store: LocalStore, span: Span, state: Point) -> bool:
        """Whether to wait: another node may have the missing entry, or this replica may lag."""
        replication = self._node.replication
        if replication is None:
            return False
        store.unlinked_rounds += 1
        if store.unlinked_rounds <= TAKE_OVER_ROUNDS + 2:
            return True
        if state.seq >= span.end.seq:
            return False
        if replication.last_entry(store.record.incarnation) < span.end.seq:
            with self._isolate_failure(store):  # a recovery may have lost shipped entries
                return self.stores.catch_up(store).seq >= span.end.seq
        return True

    def _add_entries(self, store: LocalStore, span: Span, state: Point) -> bool:
        """Add a store's entries up to `state`. Returns False if the journal lacks an entry."""
        key, end = store.record.incarnation, span.end
        if end.chain == state.chain:
            self.packer.add(key, span, ())
        while end.chain != state.chain:
            records = []
            with self._isolate_failure(store):
                records = store.read_after(end, state, PART_BYTES)
            if not records:
                return store.state is None  # after an error, the next round tries again
            end = self.packer.add(key, span, records)
            if self.packer.is_full:
                self.packer.write()
        return True

    def _on_shipped(self, store: LocalStore, began: int) -> None:
        span, state = self._find_usable_span(store), store.state
        if state is None:
            return
        if self._is_shipped(store):
            store.mark_shipped()
        if span and not span.has_gap and span.end.seq <= state.seq:
            if store.trimmed_to != span.end.seq:
                with self._isolate_failure(store):
                    store.trim_journal(span.end.seq)
            self.request_base_if_due(store, began)

    def request_base_if_due(self, store: LocalStore, now: int) -> None:
        """Order a new base for a store's newest span, if one is due."""
        span = self._find_usable_span(store)
        is_due = span is not None and bases.is_due(span, now, self._window_us)
        if span and is_due and store.state and self._options.is_home(store.record.incarnation):
            self._request_base(store, span.id)

    def replace_missing_bases(self) -> bool:
        """Begin a new span for each store whose newest base is gone. Return True if one is gone."""
        names = set(self._view.bucket.names(objects.STORES))
        is_missing = False
        for key, store in self.stores.all.items():
            span = self._find_usable_span(store)
            is_own = store.record.ready and self._options.is_home(key)
            if span and is_own and span.bases[-1].name not in names:
                logger.warning(
                    "The bucket has lost the base of store %s, which gets a new one. Check that no "
                    "lifecycle rule deletes objects.",
                    store.record.store_id,
                )
                self._request_base(store, "")
                is_missing = True
        return is_missing

    def _request_base(self, store: LocalStore, span_id: str) -> None:
        key = store.record.incarnation
        store.key_connection = None  # the base reads the key again, and both must agree
        if key not in self._orders and store.record.ready and monotonic() >= store.retry_at:
            newest = self._view.newest_span(key)
            after = newest.bases[-1].point.time if newest else 0
            requested = self._node.catalog.shipping.erasures.get(key, 0)
            erasure = max(requested, self._view.get_erasure(key))
            self._orders[key] = order = BaseOrder(store, span_id, erasure, after)
            self._on_order(order)
