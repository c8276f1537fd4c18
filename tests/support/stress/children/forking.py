"""A process that forks at random moments while its threads work; each says what was acknowledged.

    forking.py DIRECTORY LEDGERS SEED SECONDS

A ledger is a file of lines `stream number`, each written when the append has returned.
"""

import os
import random
import signal
import sys
import threading
import time
import warnings
from pathlib import Path

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import forking

warnings.simplefilter("ignore")
forking.WAIT_S = 100  # so that no child is refused on a busy machine
base, ledgers, seed, seconds = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
chance = random.Random(seed)
end = time.monotonic() + seconds
errors: list[str] = []
slowest = 0.0


def work(db: pyesdb.Database, name: str, until: float, most: int = 1 << 30) -> None:
    """Append, write down what was acknowledged, read it."""
    own = random.Random(f"{seed}-{name}")
    store, number = db.store(own.choice(["one", "two"])), 0
    with (ledgers / f"{store.id}.{name}").open("a", buffering=1) as ledger:
        while time.monotonic() < until and number < most:
            store.append(name, NewEvent("T", {"n": number}), timeout=60)
            ledger.write(f"{number}\n")
            if own.random() < 0.2:
                assert store.read(name, backwards=True, limit=1).first().json() == {"n": number}
            number += 1


def child(name: str, depth: int) -> None:
    """What a worker does: open the database, append, fork again, die by itself or not."""
    own = random.Random(f"{seed}-{name}")
    with pyesdb.open(base) as db:
        work(db, name, time.monotonic() + 60, own.randrange(1, 30))
        if depth and own.random() < 0.3:
            reap([forked(f"{name}.c", depth - 1)])
        if own.random() < 0.2:
            os.kill(os.getpid(), signal.SIGKILL)
        work(db, f"{name}.later", time.monotonic() + 60, own.randrange(1, 10))


def forked(name: str, depth: int) -> int:
    """The pid of a new child."""
    pid = os.fork()
    if pid:
        return pid
    try:
        child(name, depth)
    except BaseException as error:  # noqa: BLE001  (said, and the child ends)
        (ledgers / f"error.{name}").write_text(f"{type(error).__name__}: {error}")
    os._exit(0)


def reap(pids: list[int]) -> None:
    """Wait for children."""
    for pid in pids:
        os.waitpid(pid, 0)


def in_thread(name: str) -> None:
    """A thread of the parent, which sees no error and no long pause."""
    global slowest
    try:
        while time.monotonic() < end:
            start = time.monotonic()
            work(db, f"{name}.{start}", end, 20)
            slowest = max(slowest, (time.monotonic() - start) / 20)
    except BaseException as error:  # noqa: BLE001  (reported)
        errors.append(f"{name}: {type(error).__name__}: {error}")


def jobs() -> None:
    """Long work that goes on while others fork."""
    number = 0
    try:
        while time.monotonic() < end:
            store = db.store("one")
            number += 1
            db.backup_store("two", ledgers / f"copy.{number}")
            (ledgers / f"copy.{number}").unlink()
            store.scavenge(rewrite=True)
            assert store.verify().ok
    except BaseException as error:  # noqa: BLE001  (reported)
        errors.append(f"jobs: {type(error).__name__}: {error}")


db = pyesdb.open(base)
print("ready", flush=True)
threads = [threading.Thread(target=in_thread, args=(f"thread-{n}",)) for n in range(2)]
threads.append(threading.Thread(target=jobs))
for thread in threads:
    thread.start()
running: list[int] = []
count = 0
while time.monotonic() < end:
    count += 1
    running.append(forked(f"child-{count}", 2))
    time.sleep(chance.random() * 0.1)
    if len(running) > 3:
        reap([running.pop(0)])
    if chance.random() < 0.1:  # as if nobody had used them: their files close
        db._backend.node.open_stores.close_idle(time.monotonic() + 3600)
for thread in threads:
    thread.join()
db.close()  # while children go on
reap(running)
print(count, round(slowest, 2), *errors, sep="\n", flush=True)
