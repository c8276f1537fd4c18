"""Consumes from every store of a directory; answers each line with what it has done and uses."""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

import pyesdb

SUBSCRIPTION = "mails"


def memory() -> int:
    """Bytes that this process has in memory."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def main(directory: str) -> None:
    handled: Counter[str] = Counter()
    failures: list[str] = []

    async def consume(store: pyesdb.AsyncStore) -> None:
        async with store.consume(SUBSCRIPTION) as consumer:
            async for event in consumer:
                handled[event.json()["id"]] += 1
                consumer.ack(event)

    async def watched(store: pyesdb.AsyncStore) -> None:
        try:
            await consume(store)
        except pyesdb.PyesdbError as error:
            failures.append(f"{store.id}: {type(error).__name__}: {error}")

    async with pyesdb.open_async(directory) as db:
        stores = [db.store(store_id) for store_id in await db.list_stores(prefix="t-")]
        tasks = [asyncio.create_task(watched(store)) for store in stores]
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            state = {
                "handled": len(handled),
                "again": sum(handled.values()) - len(handled),
                "failures": failures[:5],
                "cpu_s": time.process_time(),
                "at_s": time.monotonic(),
                "memory": memory(),
                "descriptors": len(os.listdir("/proc/self/fd")),
            }
            print(json.dumps(state), flush=True)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
