"""A tenant per store, thousands of them: one process consumes from all, four write now and then.

`--stores` says how many. Idle costs no processor time, memory and descriptors stay level,
every event is handled, and the nightly backup has every store.

The limit on idle CPU time needs over 500 stores. Fewer are polled instead of watched with inotify,
which costs 1 to 2 % of a core (`commit_detector.ROTATION_MAX`).
"""

import json
import time
from pathlib import Path
from statistics import median
from typing import Any

import pytest

import pyesdb
from pyesdb.operations import back_up
from tests.support.options import chosen
from tests.support.stress.tools import Child, children, stress_seconds

STORES = chosen.stores
WRITERS, EVENTS = 4, 50
IDLE_S, WINDOWS, CORE_MOST = 15.0, 20, 0.01
"""Processor time is measured in windows; an idle store is closed after a minute."""


def state_of(consumer: Child) -> dict[str, Any]:
    consumer.go("state")
    found = json.loads(consumer.line())
    assert found["failures"] == []
    return found


def handled(consumer: Child, count: int) -> dict[str, Any]:
    """What it says when it has handled so many events."""
    end = time.monotonic() + 300
    while (found := state_of(consumer))["handled"] < count and time.monotonic() < end:
        time.sleep(0.2)
    assert found["handled"] == count
    return found


def write(writers: list[Child], count: int) -> float:
    """Let each append so many events; returns the processor time of all of them so far."""
    for writer in writers:
        writer.go(str(count))
    return sum(float(writer.line()) for writer in writers)


def idle(consumer: Child, writers: list[Child]) -> dict[str, Any]:
    """The same when all processes have closed the stores that they had open: nothing is left to do.

    With the share of a core that it and the writers use then, together.
    """

    def state() -> dict[str, Any]:
        found = state_of(consumer)
        return {**found, "cpu_s": found["cpu_s"] + write(writers, 0)}

    after = state()
    for _ in range(WINDOWS):
        before = after
        time.sleep(IDLE_S)
        after = state()
        used = (after["cpu_s"] - before["cpu_s"]) / (after["at_s"] - before["at_s"])
        if used < CORE_MOST:
            break
    return {**after, "core": used}


@pytest.mark.stress
def test_idle_tenants_use_little_cpu_and_leak_no_memory_or_descriptors(
    data_dir: Path, tmp_path: Path
) -> None:
    with pyesdb.open(data_dir) as db:
        for number in range(STORES):
            store = db.create_store(f"t-{number:05}")
            store.save_subscription("mails", pyesdb.select.event_type("Mail"))
    end = time.monotonic() + stress_seconds()
    rounds: list[dict[str, Any]] = []
    sent = 0
    with (
        children(1, "fleet_consumer", data_dir) as [consumer],
        children(WRITERS, "fleet_writer", data_dir) as writers,
    ):
        while time.monotonic() < end or len(rounds) < 4:
            write(writers, EVENTS)
            sent += WRITERS * EVENTS
            handled(consumer, sent)
            rounds.append(idle(consumer, writers))
            print({name: rounds[-1][name] for name in ("core", "memory", "descriptors", "again")})
        with pyesdb.open(data_dir, read_only=True) as db:
            backups = back_up(db, tmp_path / "backups")
    assert len([row for row in backups if row.info]) == STORES + 1
    third = max(1, len(rounds) // 3)
    for what, allowed in (("memory", 1.1), ("descriptors", 1.2)):
        early, late = (
            median(r[what] for r in part)
            for part in (rounds[third:-third] or rounds, rounds[-third:])
        )
        assert late <= early * allowed, f"{what} grew from {early:,} to {late:,}"
    assert [found["core"] for found in rounds if found["core"] >= CORE_MOST] == []
