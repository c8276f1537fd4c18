"""The load of the server itself: its calls, errors, latency, disk and backups."""

from __future__ import annotations

import shutil
from datetime import datetime
from itertools import pairwise

from pyesdb.model.calls import monitoring as m
from pyesdb.model.durations import to_datetime
from pyesdb.server.monitoring.sampler import Sampler


def measure_server(sampler: Sampler, request: m.MeasureServer) -> m.ServerStatistics:
    """Answer `MeasureServer`."""
    meter, stores = sampler.meter, sampler.stores(bool)
    with sampler.mutex:
        calls, failed, seconds, free = (
            sampler.overall_window(name, request.period)
            for name in ("calls", "failed", "seconds", "disk_free")
        )
    steps = zip(pairwise(calls.values), pairwise(seconds.values), strict=True)
    means = [(s1 - s0) / (c1 - c0) if c1 > c0 else None for (c0, c1), (s0, s1) in steps]
    backups = None
    if meter.backups is not None:
        times = [time for store in stores if (time := meter.backups.get(store.record.store_id))]
        newest, oldest = _time(max(times, default=0)), _time(min(times, default=0))
        backups = m.BackupStatistics(newest, oldest, len(stores) - len(times))
    disk = shutil.disk_usage(sampler.database.node.base)
    return m.ServerStatistics(
        started=to_datetime(int(sampler.started * 1e6)),
        connections=len(meter.connected),
        disk_free=disk.free,
        disk_size=disk.total,
        operations=meter.operations(),
        errors=dict(meter.errors),
        backups=backups,
        calls=calls.rates(),
        failed=failed.rates(),
        latency_s=calls.curve(means),
        disk_free_curve=free.levels(),
    )


def _time(seconds: float) -> datetime | None:
    return to_datetime(int(seconds * 1e6)) if seconds else None
