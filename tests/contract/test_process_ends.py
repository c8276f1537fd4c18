"""A process that does not close its database ends at once, and its acks are stored."""

from pathlib import Path

import pytest

import pyesdb
from tests.support.contract.tools import python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.not_on("windows", reason="it needs the processes and signals of POSIX"),
    pytest.mark.not_on(
        "replicated", reason="other processes may not open the directory of a replicated database"
    ),
    pytest.mark.not_on("server", reason="it opens the directory in several processes"),
]

START = """
import asyncio, os, signal, sys, threading, warnings, pyesdb
from pyesdb import NewEvent, select
warnings.simplefilter("ignore")
db = pyesdb.open(sys.argv[1])
store = db.store()
store.append("s", [NewEvent("T"), NewEvent("T")])
"""
WATCH = """
import os, sys, threading

def watched(real, ending=sys.is_finalizing, say=os.write):
    def wait(self, timeout=None):
        if ending() and timeout is not None:      # no other thread runs any more
            say(1, b"it waited")
        return real(self, timeout)
    return wait

threading.Event.wait = watched(threading.Event.wait)
threading.Thread.join = watched(threading.Thread.join)
"""
WATCHED = f"exec({WATCH!r}, {{}})\n"
"""With names of their own: else these functions keep what the script has opened."""
FOLLOWER = """
def follow():
    for event in store.follow():
        seen.set()
seen = threading.Event()
threading.Thread(target=follow, daemon=True).start()
seen.wait()
"""
ASYNC = """
async def main():
    global other
    other = await pyesdb.open_async(sys.argv[1])
    await other.store().append("s", NewEvent("T"))
asyncio.run(main())
"""
INTERRUPTED = """
for event in store.follow():
    if event.version:
        signal.raise_signal(signal.SIGINT)
"""


@pytest.mark.parametrize(
    ("code", "status"),
    [("", 0), ("1/0", 1), (FOLLOWER, 0), (ASYNC, 0), (INTERRUPTED, -2)],
    ids=["ends", "fails", "follower", "async", "interrupted"],
)
def test_a_process_that_does_not_call_close_exits_at_once(
    data_dir: Path, code: str, status: int
) -> None:
    done = python(START + WATCHED + code, str(data_dir))
    assert (done.returncode, done.stdout) == (status, ""), done.stderr
    assert status or not done.stderr


CONSUMER = """
store.save_subscription("work", select.event_type("T"))
consumer = store.consume("work")
consumer.ack(next(consumer))
held = next(consumer)
"""
ASYNC_CONSUMER = """
async def main():
    global other, consumer, held
    other = await pyesdb.open_async(sys.argv[1])
    await other.store().save_subscription("work", select.event_type("T"))
    consumer = other.store().consume("work")
    consumer.ack(await anext(consumer))
    held = await anext(consumer)
asyncio.run(main())
"""


@pytest.mark.parametrize("code", [CONSUMER, ASYNC_CONSUMER], ids=["sync", "async"])
def test_acks_from_before_the_exit_are_stored(data_dir: Path, code: str) -> None:
    done = python(START + code, str(data_dir))
    assert done.returncode == 0, done.stderr
    with pyesdb.open(data_dir) as db, db.store().consume("work") as consumer:
        event = next(consumer)  # at once, not when its lease has run out
        assert (event.version, event.attempt) == (1, 1)
