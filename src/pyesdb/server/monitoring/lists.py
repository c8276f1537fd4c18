"""Builds store lists, subscription lists, totals and server statistics from the sampler's table.

Hidden stores are removed first, so they affect neither the content of an answer nor the time that
the request takes.
"""

import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from itertools import pairwise

from msgspec.structs import replace

from pyesdb.model.calls import monitoring as m
from pyesdb.model.calls.processes import ProcessState
from pyesdb.model.durations import to_datetime
from pyesdb.model.results import StoreStatus
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.history import PERIODS, SeriesWindow
from pyesdb.server.monitoring.paging import Key, has_all_words, paginate, split_search
from pyesdb.server.monitoring.sampled import NEARLY_FULL, SampledStore, SampledSubscription
from pyesdb.server.monitoring.sampler import STORE_SERIES, Sampler, now

ATTENTION_MAX = 20
"""The maximum number of problems in the totals or in a row."""
_WORST_FIRST = ("process", "failed", "nodes", "disk", "rejected", "parked", "limit", "behind")
_STATUS_ORDER = (StoreStatus.FAILED, StoreStatus.STARTING, StoreStatus.FROZEN, StoreStatus.RUNNING)

_STORE_SORT_VALUES: dict[m.StoreOrder, Callable[[SampledStore], float]] = {
    "id": lambda _: 0,
    "status": lambda store: _STATUS_ORDER.index(store.status),
    "rate": lambda store: store.rate or 0,
    "events": lambda store: store.sample.figures.events,
    "streams": lambda store: store.sample.figures.streams,
    "size": lambda store: store.sample.figures.file_bytes,
    "lag": lambda store: store.lag_s,
    "last_event": lambda store: _get_last_time(store),  # noqa: PLW0108  (defined below)
}
_SUBSCRIPTION_SORT_VALUES: dict[m.SubscriptionOrder, Callable[[SampledSubscription], float]] = {
    "attention": lambda subscription: (
        _rank(subscription.attention[0])[0] if subscription.attention else len(_WORST_FIRST)
    ),
    "store": lambda _: 0,
    "name": lambda _: 0,
    "lag": lambda subscription: subscription.figures.lag,
    "lag_s": lambda subscription: subscription.lag_s,
    "in_flight": lambda subscription: subscription.figures.in_flight,
    "parked": lambda subscription: subscription.figures.parked,
}


def _get_last_time(store: SampledStore) -> float:
    return store.sample.last_event.timestamp() if store.sample.last_event else 0


def _rank(problem: m.Attention) -> tuple[int, int, str, str]:
    return _WORST_FIRST.index(problem.kind), -problem.value, problem.store_id, problem.subscription


class MonitoringQueries:
    """Answers one request of a client. `hide_paths` removes the server's paths from a message.

    `troubled()` returns the ids of the stores in which a projection needs attention.
    """

    def __init__(
        self,
        sampler: Sampler,
        identity: Identity,
        hide_paths: Callable[[str], str],
        troubled: Callable[[], Collection[str]],
    ) -> None:
        self._sampler, self._identity, self._hide_paths = sampler, identity, hide_paths
        self._list_troubled = troubled

    def answer(self, request: m.ListStoreRows | m.SumUpStores | m.ListSubscriptionRows) -> object:
        """Dispatch a request to the method for its type."""
        match request:
            case m.ListStoreRows():
                return self.stores(request)
            case m.SumUpStores():
                return self.sum_totals(request)
            case m.ListSubscriptionRows():
                return self.subscriptions(request)

    def _list_visible(self, store_id: str | None = None) -> list[SampledStore]:
        may_see = self._identity.may_see
        if store_id is None:
            return self._sampler.stores(bool if self._identity.may_see_all else may_see)
        return self._sampler.stores(lambda other: other == store_id and may_see(other))

    def _select_worst(self, problems: Iterable[m.Attention]) -> list[m.Attention]:
        return [
            replace(problem, detail=self._hide_paths(problem.detail))
            if problem.kind == "failed"
            else problem
            for problem in sorted(problems, key=_rank)[:ATTENTION_MAX]
        ]

    # -- stores

    def stores(self, request: m.ListStoreRows) -> m.StoreList:
        """Return a page of stores."""
        sampler, stores = self._sampler, self._list_visible(request.store_id)
        if request.prefix:
            stores = [store for store in stores if store.record.store_id.startswith(request.prefix)]
        if tags := set(request.tags):
            stores = [store for store in stores if tags.issubset(store.settings.get("tags", ()))]
        if words := split_search(request.search):
            stores = [store for store in stores if has_all_words(words, *_list_texts(store))]
        troubled = self._list_troubled() if request.show == "attention" else ()
        is_fresh = sampler.refresh(stores)
        with sampler.mutex:
            stores = _filter_stores(stores, request, troubled)
            sort_value = _STORE_SORT_VALUES[request.sort]
            keyed = (((sort_value(store), store.record.store_id, ""), store) for store in stores)
            page, next_page = paginate(keyed, request)
        if not is_fresh:
            sampler.refresh(page)
        with sampler.mutex:
            rows = [self._to_store_row(store, request.period) for store in page]
        return m.StoreList(rows, len(stores), next_page)

    def _to_store_row(self, store: SampledStore, period: m.Period | None) -> m.StoreRow:
        record, sample, figures = store.record, store.sample, store.sample.figures
        appended = None if store.recorded is None else store.recorded.appended
        return m.StoreRow(
            store_id=record.store_id,
            incarnation=record.incarnation,
            status=store.status,
            reason=self._hide_paths(sample.reason),
            description=store.settings.get("description", ""),
            tags=tuple(store.settings.get("tags", ())),
            template=record.template,
            created=to_datetime(record.created),
            sampled=sample.is_read,
            events=figures.events,
            streams=figures.streams,
            bytes=figures.bytes,
            file_bytes=figures.file_bytes,
            needs_rewrite=figures.needs_rewrite,
            position=figures.position,
            last_event=sample.last_event,
            rate=store.rate,
            subscriptions=sample.subscription_count,
            parked=sum([subscription.parked for subscription in figures.subscriptions]),
            lag_s=store.lag_s,
            attention=self._select_worst(store.attention),
            rates=period and self._get_window(store, ("appended",), appended, period).rates(),
        )

    def _get_window(
        self, store: SampledStore, key: tuple[object, ...], value: float | None, period: m.Period
    ) -> SeriesWindow:
        """Return one series of a store. `value` is None if the series has no history yet."""
        since = float("inf") if value is None else store.since
        series = [((store.record.incarnation, *key), value or 0)]
        return self._sampler.history.window(series, period, since=since)

    # -- totals

    def sum_totals(self, request: m.SumUpStores) -> m.Totals:
        """Return the totals of the visible stores."""
        sampler, identity, stores = self._sampler, self._identity, self._list_visible()
        node = sampler.database.node
        trashed = sum([identity.may_see(record.store_id) for record in node.catalog.trash()])
        disk_free, problems = self._check_server() if identity.may_see_all else (None, [])
        if not sampler.refresh(stores):  # a problem's old reason may quote erased data
            ranks = {store: min(map(_rank, own)) for store in stores if (own := store.attention)}
            sampler.refresh(sorted(ranks, key=ranks.__getitem__)[:ATTENTION_MAX])
        with sampler.mutex:
            problems += [problem for store in stores for problem in store.attention]
            rates = [store.rate for store in stores if store.rate is not None]
            slowest = max(stores, key=lambda store: store.lag_s, default=None)
            return m.Totals(
                stores=len(stores),
                statuses=dict(Counter([store.status for store in stores])),
                trashed=trashed,
                unsampled=sum([store.is_unsampled for store in stores]),
                sampled=to_datetime(int(sampler.sampled * 1e6)) if sampler.sampled else None,
                events=sum([store.sample.figures.events for store in stores]),
                file_bytes=sum([store.sample.figures.file_bytes for store in stores]),
                disk_free=disk_free,
                rate=sum(rates) if rates else None,
                lag_s=slowest.lag_s if slowest else 0.0,
                lag_store=slowest.record.store_id if slowest and slowest.lag_s else "",
                subscriptions=sum([store.sample.subscription_count for store in stores]),
                subscriptions_in_trouble=len(
                    {(p.store_id, p.subscription) for p in problems if p.subscription}
                ),
                attention=self._select_worst(problems),
                attention_total=len(problems),
                curves=request.period and self._build_curves(stores, request.period),
            )

    def _check_server(self) -> tuple[int, list[m.Attention]]:
        """Return the free disk space in bytes, and any server-wide problems."""
        disk, problems = shutil.disk_usage(self._sampler.database.node.base), list[m.Attention]()
        if disk.free < (1 - NEARLY_FULL) * (disk.used + disk.free):
            problems.append(m.Attention("disk", value=disk.free, limit=disk.total))
        if unreachable := self._sampler.meter.unreachable:
            problems.append(m.Attention("nodes", value=unreachable))
        rejections = self._sampler.meter.rejections.count_recent()
        shortage = self._sampler.database.node.open_stores.budget.shortage
        for process in self._sampler.meter.get_last_siblings():
            rejections.update(process.recent_rejections)
            shortage = shortage or process.shortage
            if process.is_silent:
                problems.append(m.Attention("process", value=process.number))
        if shortage:
            problems.append(m.Attention("limit", detail=shortage))
        del rejections["rate"]  # the operator has chosen that limit
        for reason, count in rejections.items():
            problems.append(m.Attention("rejected", value=count, detail=reason))
        return disk.free, problems

    def _build_curves(self, stores: list[SampledStore], period: m.Period) -> m.TotalCurves:
        """Return the history of the totals.

        For a token that sees only some stores, this sums the series of those stores, so a removed
        store also disappears from the history.
        """
        sampler = self._sampler
        recorded = [
            (store.record.incarnation, store.recorded) for store in stores if store.recorded
        ]
        windows: list[SeriesWindow] = []
        levels: list[m.Curve] = []
        for name in STORE_SERIES:
            if self._identity.may_see_all:
                window = sampler.get_overall(name, period)
            else:
                series = [((key, name), getattr(figures, name)) for key, figures in recorded]
                window = sampler.history.window(series, period, since=sampler.known_since)
            total = sum([getattr(figures, name) for _, figures in recorded])
            windows.append(window)
            levels.append(window.levels(total - window.values[-1]))
        if self._identity.may_see_all:
            lag = sampler.get_overall("lag_s", period)
        else:
            lags = [
                ((store.record.incarnation, name, 1), subscription.lag_s)
                for store in stores
                if not store.record.frozen
                for name, subscription in store.recorded_subscriptions.items()
            ]
            lag = sampler.history.window(lags, period, max, since=sampler.known_since)
        appended = round(windows[0].growth)
        return m.TotalCurves(windows[0].rates(), levels[1], levels[2], lag.levels(), appended)

    # -- subscriptions

    def subscriptions(self, request: m.ListSubscriptionRows) -> m.SubscriptionList:
        """Return a page of subscriptions."""
        sampler, stores = self._sampler, self._list_visible(request.store_id)
        words, sort_value = split_search(request.search), _SUBSCRIPTION_SORT_VALUES[request.sort]
        is_fresh = sampler.refresh(stores)
        keyed: list[tuple[Key, tuple[SampledStore, str]]] = []
        with sampler.mutex:
            for store in stores:
                store_id = store.record.store_id
                for name, subscription in store.subscriptions.items():
                    if (
                        request.name in (None, name)
                        and (request.show == "all" or subscription.attention)
                        and (not words or has_all_words(words, store_id, name))
                    ):
                        names = (name, store_id) if request.sort == "name" else (store_id, name)
                        keyed.append(((sort_value(subscription), *names), (store, name)))
        page, next_page = paginate(keyed, request)
        if not is_fresh:
            sampler.refresh(list({store: None for store, _ in page}))
        with sampler.mutex:
            rows = [
                self._to_row(store, name, request.period)
                for store, name in page
                if name in store.subscriptions
            ]
        samples = [store.sample for store in stores]
        omitted = sum(sample.subscription_count - len(sample.subscriptions) for sample in samples)
        return m.SubscriptionList(rows, len(keyed), next_page, omitted)

    def _to_row(
        self, store: SampledStore, name: str, period: m.Period | None
    ) -> m.SubscriptionListRow:
        sampled, recorded = store.subscriptions[name], store.recorded_subscriptions.get(name)
        curves = [
            period and self._get_window(store, (name, number), value, period).levels()
            for number, value in enumerate(recorded.gauges() if recorded else [None] * 4)
        ]
        figures = sampled.figures
        return m.SubscriptionListRow(
            store.record.store_id, name, sampled.position, figures.lag, sampled.lag_s,
            figures.in_flight, figures.parked, figures.deferred, figures.consumers,
            sampled.last_reason, sampled.attention,
            curves[0], curves[1], curves[2], curves[3], sampled.blocked,
            next_deferred=figures.next_deferred,
        )  # fmt: skip


def _list_texts(store: SampledStore) -> tuple[str, ...]:
    settings = store.settings
    return store.record.store_id, settings.get("description", ""), *settings.get("tags", ())


def _filter_stores(
    stores: list[SampledStore], request: m.ListStoreRows, troubled: Collection[str]
) -> list[SampledStore]:
    if request.show == "all":
        return stores
    if request.show == "attention":
        return [store for store in stores if store.attention or store.record.store_id in troubled]
    step, steps = PERIODS[request.period or "1h"]
    since, show_active = now() - step * steps, request.show == "active"
    return [
        store
        for store in stores
        if store.sample.is_read and (_get_last_time(store) > since) == show_active
    ]


def measure_server(sampler: Sampler, request: m.MeasureServer) -> m.ServerStatistics:
    """Return the load of the server itself: its calls, errors, latency, disk and backups."""
    meter, stores = sampler.meter.combine(), sampler.stores(bool)
    with sampler.mutex:
        calls, failed, seconds, free = (
            sampler.get_overall(name, request.period)
            for name in ("calls", "failed", "seconds", "disk_free")
        )
    steps = zip(pairwise(calls.values), pairwise(seconds.values), strict=True)
    means = [(s1 - s0) / (c1 - c0) if c1 > c0 else None for (c0, c1), (s0, s1) in steps]
    backups = None
    if meter.backups is not None:
        times = [time for store in stores if (time := meter.backups.get(store.record.store_id))]
        newest, oldest = _to_time(max(times, default=0)), _to_time(min(times, default=0))
        backups = m.BackupStatistics(newest, oldest, len(stores) - len(times))
    disk = shutil.disk_usage(sampler.database.node.base)
    own = sampler.meter.describe(0, sampler.database.node.open_stores.budget)
    return m.ServerStatistics(
        started=to_datetime(int(sampler.started * 1e6)),
        connections=meter.client_count,
        disk_free=disk.free,
        disk_size=disk.total,
        operations=meter.operations(),
        errors=dict(meter.errors),
        backups=backups,
        calls=calls.rates(),
        failed=failed.rates(),
        latency_s=calls.curve(means),
        disk_free_curve=free.levels(),
        processes=list(map(_to_process_row, [own, *meter.siblings])) if meter.siblings else [],
    )


def _to_process_row(state: ProcessState) -> m.ProcessRow:
    calls = sum([operation.count for operation in state.calls.values()])
    counts = len(state.clients), state.open_stores, calls
    return m.ProcessRow(state.number, state.pid, state.is_silent, *counts, state.cpu_s)


def _to_time(seconds: float) -> datetime | None:
    return to_datetime(int(seconds * 1e6)) if seconds else None
