"""Runs a node that does all the time what others do now and then.

    python hasty_node.py [share] [close] [shorten] [scrub=STORE] [observe=FOLDER] python -m ...

`share`: its stores share streams by default, and it retires a stream after some seconds.
`close`: it checks for idle stores twice a second.
`shorten`: it removes entries from all logs as soon as every node has applied them.
`scrub`: it reads the log of a store again and again, so it cannot miss a damaged replica by chance.
`observe`: it records elections, confirmations and the stream of each store for elections.py.
It also logs slow calls to slow_calls.log, which helps to diagnose a pause.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakSet

from pyesdb.cli.app import main
from pyesdb.cluster.logs.shared_stream import SharedStream
from pyesdb.cluster.logs.stream_log import StreamLog
from pyesdb.cluster.upkeep import log_scrubbing, rotation, truncation
from pyesdb.cluster.upkeep.log_scrubbing import LogScrubber
from pyesdb.engine.node import node
from pyesdb.engine.node.cluster.log_records import LogRecords
from pyesdb.engine.node.cluster.periods import StorePeriodSource
from pyesdb.server.calls.caller import Caller


def scrub_only(store: str) -> None:
    """Without the other logs a pass takes a moment, also on a busy machine."""
    scrub_own = LogScrubber._scrub_own

    def scrub_if_wanted(self: LogScrubber, stream: dict[str, Any]) -> None:
        if any(log.store_id == store for log in self._replication.streams.list_sizes([stream])):
            scrub_own(self, stream)

    LogScrubber._scrub_own = scrub_if_wanted
    LogScrubber._scrub_shared = lambda self, stream: None
    log_scrubbing.CHECK_S = 0.5
    log_scrubbing.EVERY_S = log_scrubbing.REPAIR_RETRY_S = log_scrubbing.PAUSE_S = 0.0


def observe(folder: Path) -> None:
    """nats-server does not know which store a stream has, and the catalog keeps no history."""
    os.environ["PYESDB_NATS_SERVER"] = str(folder / "nats-server")
    refresh, wake = LogRecords.refresh, StorePeriodSource.open
    recorded: set[tuple[int, str]] = set()

    def record(incarnation: int, key: str) -> None:
        if (incarnation, key) not in recorded:
            recorded.add((incarnation, key))
            with (folder / "periods.log").open("a", encoding="utf-8") as log:
                log.write(f"{time.monotonic():.3f} {incarnation} {key}\n")

    def record_and_wake(self: StorePeriodSource, log: Any, after: int, on_done: Any) -> None:
        record(self.runtime.incarnation, f"waking-{after}")
        wake(self, log, after, on_done)

    def refresh_and_record(self: LogRecords) -> None:
        refresh(self)
        for incarnation in (0, *self.with_streams()):
            period = self.of(incarnation).current
            if period and period.stream:
                record(incarnation, period.stream)

    LogRecords.refresh, StorePeriodSource.open = refresh_and_record, record_and_wake
    for link in StreamLog, SharedStream:
        record_confirmations(link, folder / "confirmations.log")
    record_slow_calls(folder / "slow_calls.log")


def record_slow_calls(file: Path) -> None:
    """Write down each second what the tenants' slow calls wait for, to explain a pause."""
    callers: WeakSet[Caller] = WeakSet()
    create = Caller.__init__
    name = sys.argv[sys.argv.index("--node") + 1]

    def create_and_record(self: Caller, *arguments: Any, **options: Any) -> None:
        create(self, *arguments, **options)
        callers.add(self)

    def describe(call: Any) -> str:
        store_id = call.message.store
        runtime = call.client.shared.database.node.running(store_id)
        replica = runtime and (runtime.follower.state.phase, runtime.follower.log.status.state.name)
        target = getattr(call.pending, "node", None)
        return (
            f"{time.monotonic():.1f} {name} {store_id} {call.message.kind} "
            f"{time.perf_counter() - call.started_at:.1f} s: {type(call.pending).__name__} "
            f"{target and target.hosts}, replica {replica}\n"
        )

    def is_slow(call: Any) -> bool:
        is_late = time.perf_counter() > call.started_at + 1
        return is_late and call.message.store.startswith("tenant-")

    def describe_threads() -> Iterator[str]:
        """A call without pending work waits for a thread, so show what the threads do."""
        for frame in sys._current_frames().values():
            steps = [step.f_code.co_qualname for step, _ in traceback.walk_stack(frame)]
            if "_WorkQueue._run" in steps:
                steps = steps[: steps.index("_WorkQueue._run")]
                yield f"{time.monotonic():.1f} {name} thread: {' < '.join(steps)}\n"

    def watch() -> None:
        while True:
            time.sleep(1)
            with suppress(RuntimeError), file.open("a", encoding="utf-8") as log:  # a set changed
                calls = [call for caller in callers for call in caller.client.calls]
                slow = list(filter(is_slow, calls))
                log.writelines(map(describe, slow))
                if any(call.pending is None for call in slow):
                    log.writelines(describe_threads())

    Caller.__init__ = create_and_record
    threading.Thread(target=watch, daemon=True).start()


def record_confirmations(link: type[Any], file: Path) -> None:
    """Write down each attempt of a class of links to confirm a stream."""
    check = link._check_once

    async def check_and_record(self: Any) -> bool:
        begin = time.monotonic()
        try:
            return await check(self)
        finally:
            with file.open("a", encoding="utf-8") as log:
                log.write(f"{begin:.3f} {time.monotonic():.3f} {self.stream.rpartition('-')[2]}\n")

    link._check_once = check_and_record


if __name__ == "__main__":
    serve = sys.argv.index("serve")
    for word in sys.argv[:serve]:
        if word == "share":
            os.environ["PYESDB_RAFT_GROUP"] = "shared"
            rotation.MESSAGES_MAX, rotation.AGE_S = 1000, 15.0
        elif word == "close":
            assert node.IDLE_EVERY_S  # an assignment would not notice a new name
            node.IDLE_EVERY_S = 0.5
        elif word == "shorten":
            truncation.EVERY_S, truncation.TURN_US = 0.5, 1000
            truncation.GROWN_BYTES = truncation.CATALOG_BYTES = 0
            truncation.KEPT = truncation.PAUSE_US = 0
        elif word.startswith("scrub="):
            scrub_only(word.removeprefix("scrub="))
        elif word.startswith("observe="):
            observe(Path(word.removeprefix("observe=")))
    main(sys.argv[serve:], prog_name="pyesdb")
