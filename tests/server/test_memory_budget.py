"""The resident size of a server stays within its budget, while stores keep opening and closing.

This checks the estimates of `cache_sizes`, with their margin for fragmentation. With -s, the test
prints its figures.
"""

import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, Decider, NewEvent, encryption
from tests.support.server.process_group import ServerGroup, running

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
    pytest.mark.usefixtures("unrecorded"),
]

STORES = 300
BUDGET_MB = 50
OUTSIDE_MB = 2 + STORES * 0.017
"""The budget covers neither the calls in flight, nor the 17 KB of a cached store's runtime."""
CALLS = 4000
CALLERS = 4
COUNTING = Decider(initial=lambda: 0, evolve=lambda count, _: count + 1)


def read_megabytes(server: ServerGroup, field: str) -> float:
    status = Path(f"/proc/{server.process.pid}/status").read_text("utf-8")
    [kib] = re.findall(rf"{field}:\s+(\d+) kB", status)
    return int(kib) * 1024 / 1e6


def use(db: pyesdb.Database, seed: int, stores: int = STORES) -> None:
    """Make one call of a random kind and size. Each caller has its own streams."""
    chance = random.Random(seed)
    store = db.store(f"t-{chance.randrange(stores)}")
    stream = f"order-{seed % CALLERS}-{chance.randrange(5)}"
    event = NewEvent(f"Type{chance.randrange(5)}", bytes(chance.choice([50, 300, 2000, 9000])))
    match chance.randrange(3):
        case 0:
            store.append(stream, event)
        case 1:
            store.handle(COUNTING, stream, lambda _: [event])
        case _:
            assert store.read("history-0").to_list()


def run_calls(db: pyesdb.Database, calls: int, stores: int) -> None:
    def call(first: int) -> None:
        for seed in range(first, calls, CALLERS):
            use(db, seed, stores)

    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(call, range(CALLERS)))


@pytest.mark.parametrize(
    ("is_encrypted", "open_min"),
    [(False, 150), pytest.param(True, 120, marks=pytest.mark.encryption)],
    ids=["plain", "encrypted"],
)
def test_a_server_that_keeps_evicting_stores_stays_within_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_encrypted: bool, open_min: int
) -> None:
    server = ServerGroup(tmp_path, 1)
    server.variables = {"PYESDB_MEMORY_BUDGET_BYTES": f"{BUDGET_MB}MB", "PYESDB_DURABILITY": "os"}
    config: Any = {}
    if is_encrypted:
        monkeypatch.setenv("STORE_KEY", encryption.new_key())
        config = {"encryption": {"key_env": "STORE_KEY"}}
        (tmp_path / "settings.toml").write_text('[encryption]\nkey_env = "STORE_KEY"\n')
        server.options = "--config", "settings.toml"
    history = [Append(f"history-{n}", [NewEvent("Noted", bytes(5000))] * 5) for n in range(2)]
    with pyesdb.open(server.data, durability="os", config=config) as db:
        for number in range(STORES):
            db.create_store(f"t-{number}").append_many(history)

    with running(server), pyesdb.open(server.url, timeout=120) as db:
        run_calls(db, 12, stores=1)  # starts the threads, and imports the modules
        baseline_mb = read_megabytes(server, "VmRSS")
        run_calls(db, CALLS, STORES)
        growth_mb = read_megabytes(server, "VmHWM") - baseline_mb
        metrics = server.read_metrics()

    evictions = metrics["pyesdb_evictions_total", "memory"]
    open_stores = metrics["pyesdb_stores_open",]
    print(f"{growth_mb:.1f} MB for {open_stores:.0f} open stores, after {evictions:.0f} evictions")
    assert evictions > 3 * STORES
    assert open_stores >= open_min
    assert growth_mb <= BUDGET_MB + OUTSIDE_MB
