"""A process that has used a database forks: the child opens it itself, the parent continues."""

from pathlib import Path

import pytest

import pyesdb
from tests.support.contract.tools import output_of, python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.not_on("windows", reason="it needs the processes and signals of POSIX"),
    pytest.mark.not_on(
        "replicated", reason="other processes may not open the directory of a replicated database"
    ),
    pytest.mark.not_on("server", reason="it opens the directory in several processes"),
]

TOOLS = """
import os, signal, sys, threading, time, warnings
from pathlib import Path
import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.sqlite import forking
forking.WAIT_S = 1000                    # whoever waits for a thread that cannot go on never ends
warnings.simplefilter("ignore")
base = sys.argv[1]

def child(work):
    '''Fork; the child does `work(number of the child)` and ends.'''
    pid = os.fork()
    if pid:
        return pid
    try:
        work()
        os._exit(0)
    except BaseException as error:
        print(f"{type(error).__name__}: {error}", flush=True)
        os._exit(1)

def ended(*pids):
    return [os.waitpid(pid, 0)[1] for pid in pids]

def append(*names):
    with pyesdb.open(base) as own:
        for name in names:
            own.store().append(name, NewEvent("T"), timeout=30)
"""

WORKERS = """
db = pyesdb.open(base)
db.store().append("start", NewEvent("T"))
db.store().read("start").to_list()
go, leave = os.pipe(), os.pipe()

def work():
    own = pyesdb.open(base).store()
    own.append(f"{os.getpid()}", NewEvent("T"))
    os.write(go[1], b"x")
    os.close(leave[1])
    os.read(leave[0], 1)                 # the parent has closed the database, others used it
    for n in range(100):
        own.append(f"{os.getpid()}", NewEvent("T"))

pids = [child(work) for _ in range(2)]
for _ in pids:
    os.read(go[0], 1)
db.close()                               # the last connection of a process moves and cuts the log
ended(child(lambda: append("cron")))
os.close(leave[1])
print(ended(*pids))
with pyesdb.open(base) as db:
    print([db.store().version(f"{pid}") for pid in pids], db.store().verify().ok)
"""


def test_workers_lose_nothing_when_their_parent_closes_the_database(data_dir: Path) -> None:
    assert output_of(TOOLS + WORKERS, str(data_dir)).splitlines() == ["[0, 0]", "[100, 100] True"]


INHERITED = """
db = pyesdb.open(base)
for name in ("one", "two"):
    store = db.create_store(name)
    store.append("s", [NewEvent("T")] * 3)
    store.read("s").to_list()
follower = store.follow()
next(follower)

def state():
    return {path: path.read_bytes() for path in sorted(Path(base).rglob("*")) if path.is_file()}

def look():
    place = os.path.realpath(base)
    opened = [os.readlink(f"/proc/self/fd/{n}") for n in os.listdir("/proc/self/fd")
              if os.path.islink(f"/proc/self/fd/{n}")]
    print([name for name in opened if name.startswith(place)], end=" ")
    print(place in Path("/proc/self/maps").read_text(), before == state(), flush=True)

before = state()
ended(child(look))
print(store.append("s", NewEvent("T")).version)
"""


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="no /proc here")
def test_a_forked_child_neither_keeps_nor_changes_the_files_of_its_parent(data_dir: Path) -> None:
    assert output_of(TOOLS + INHERITED, str(data_dir)).splitlines() == ["[] False True", "3"]


BUSY = """
db = pyesdb.open(base)
store = db.store()
leaving, errors = threading.Event(), []

def use(name):
    while not leaving.is_set():
        try:
            store.append(name, NewEvent("T"), timeout=30)
            store.read(name, limit=5, backwards=True).to_list()
        except pyesdb.PyesdbError as error:
            errors.append(repr(error))

def fork(name):
    for n in range(4):
        found.extend(ended(child(lambda: append(f"child-{name}-{n}"))))

found = []
users = [threading.Thread(target=use, args=(f"thread-{n}",)) for n in range(3)]
forkers = [threading.Thread(target=fork, args=(n,)) for n in range(2)]
for thread in users + forkers:
    thread.start()
for thread in forkers:
    thread.join()
leaving.set()
for thread in users:
    thread.join()
print(found, errors, len(list(store.streams(prefix="child-"))), store.verify().ok)
db.close()
"""


def test_threads_fork_while_others_write_and_read(data_dir: Path) -> None:
    assert output_of(TOOLS + BUSY, str(data_dir)) == f"{[0] * 8} [] 8 True"


UNTOLD = """
import ctypes
db = pyesdb.open(base)
store = db.store()

def forked(stream):
    store.append(stream, NewEvent("T"))
    pid = ctypes.PyDLL(None).fork()      # as a server written in C does it: no hook is called
    if pid == 0:
        try:
            store.append(stream, NewEvent("T"))
        except pyesdb.Forked as error:
            if "py-call-uwsgi-fork-hooks" in str(error):
                append(stream)
                os._exit(7)
        os._exit(1)
    end = time.monotonic() + 10
    while time.monotonic() < end:
        done, status = os.waitpid(pid, os.WNOHANG)
        if done:
            assert os.waitstatus_to_exitcode(status) == 7
            return True
        time.sleep(0.01)
    os.kill(pid, 9)                      # Python itself hangs where a thread waited for it
    os.waitpid(pid, 0)
    return False

# a child may hang after its append, so each attempt has its own stream
stream = next(filter(forked, map("s-{}".format, range(10))))
print([event.version for event in store.read(stream)])
db.close()
"""


def test_a_child_detects_the_fork_without_a_fork_hook(data_dir: Path) -> None:
    assert output_of(TOOLS + UNTOLD, str(data_dir)) == "[0, 1]"


STUCK = """
forking.WAIT_S = 0.05
db = pyesdb.open(base)
db.store().append("s", NewEvent("T"))
inside, leave = threading.Event(), threading.Event()

def stay():
    with forking.in_sqlite():
        inside.set()
        while not forking.is_fork_waiting():
            time.sleep(0.001)
        with forking.in_sqlite():        # it goes on in what it has begun: no fork comes here
            leave.wait()

thread = threading.Thread(target=stay)
thread.start()
inside.wait()

def refused():
    for _ in range(2):
        try:
            append("s")
        except pyesdb.Forked as error:
            print(error, flush=True)
    ended(child(lambda: append("s")))    # nor may a child of this one

print(ended(child(refused)))
leave.set()
thread.join()
print(ended(child(lambda: append("s"))), db.store().version("s"))
db.close()
"""


def test_a_child_is_refused_if_its_parent_was_inside_sqlite_for_too_long(data_dir: Path) -> None:
    *refused, first, second = output_of(TOOLS + STUCK, str(data_dir)).splitlines()
    assert len(refused) == 3
    for line in refused:
        assert "This process cannot open a database" in line
        assert "'spawn'" in line
    assert (first, second) == ("[0]", "[0] 1")


def test_a_fork_during_a_commit_of_the_same_thread_leaves_the_write_to_the_parent(
    data_dir: Path,
) -> None:
    """A signal handler that forks: the child may not end, or take back, its parent's write."""
    code = """
from pyesdb.engine.store.writing.applier import Applier
db = pyesdb.open(base)
store = db.store()
store.append("s", NewEvent("T"))
pids, apply = [], Applier._apply

def handler(*_):
    pids.append(os.fork())

def interrupted(self, entry):
    signal.raise_signal(signal.SIGUSR1)
    return apply(self, entry)

signal.signal(signal.SIGUSR1, handler)
Applier._apply = interrupted
try:
    store.append("s", NewEvent("T", {"by": os.getpid()}))
    parent = True
except pyesdb.Forked:
    parent = False
Applier._apply = apply
if not parent:
    try:
        append("child")
    except pyesdb.Forked as error:
        print(error, flush=True)
    with pyesdb.open(base) as own:
        own.create_store("other").append("child", NewEvent("T"))
    os._exit(0)
print(ended(*pids), [event.json() for event in store.read("s")][1:] == [{"by": os.getpid()}])
print(db.store("other").version("child"), store.verify().ok)
db.close()
"""
    refused, *said = output_of(TOOLS + code, str(data_dir)).splitlines()
    assert "store.db: its parent was in the middle of a write" in refused
    assert said == ["[0] True", "0 True"]


def test_a_fork_happens_between_the_steps_of_a_verification(data_dir: Path) -> None:
    code = """
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.checking.verify import StepReporter
db = pyesdb.open(base)
db.store().append("s", NewEvent("T"))
begun, forked = threading.Event(), threading.Event()

def verify(reader):                      # one that ends behind the fork
    step = StepReporter(1, None)
    while not forked.is_set():
        reader.all("last_state")
        step(1)
        begun.set()

thread = threading.Thread(target=db._backend.node.runtimes()[0].ask, args=(verify,))
thread.start()
begun.wait()
pid = child(lambda: append("s"))
forked.set()
thread.join()
print(ended(pid), db.store().version("s"))
db.close()
"""
    assert output_of(TOOLS + code, str(data_dir)) == "[0] 1"


def test_a_child_that_was_forked_during_a_verification_abandons_it(data_dir: Path) -> None:
    code = """
db = pyesdb.open(base)
store = db.store()
store.append("s", [NewEvent("T")] * 50)
for wanted in range(1, 9):
    steps, pids = [], []

    def fork(done, total):
        steps.append(done)
        if len(steps) == wanted:
            pids.append(os.fork())

    try:
        whole = store.verify(on_progress=fork).ok
    except pyesdb.Forked:
        sys.exit(0 if pids == [0] else 1)     # as a program ends: it frees what it has
    print(pids != [0], whole, ended(*pids))
db.close()
"""
    done = python(TOOLS + code, str(data_dir))
    assert (done.stdout.splitlines(), done.stderr) == (["True True [0]"] * 8, "")


def test_an_interrupt_during_a_threads_first_use_of_sqlite_leaves_no_lock() -> None:
    """It leaves no lock that a fork would ask for, and Python has nothing to say."""
    code = """
import threading
from contextlib import suppress
from pyesdb.engine.sqlite import forking
from tests.support.stress.interrupts import at_step, interrupt

def first(step):
    with suppress(KeyboardInterrupt):
        at_step(step, interrupt, forking.in_sqlite)

before = len(forking._locks)
for step in range(1, 12):
    thread = threading.Thread(target=first, args=(step,))
    thread.start()
    thread.join()
print(len(forking._locks) - before)
"""
    done = python(code)
    assert (done.stdout.strip(), done.stderr) == ("0", "")


def test_a_fork_waits_while_a_store_is_rewritten(data_dir: Path) -> None:
    """No fork happens between two steps of the rewrite: the child could not open the store."""
    code = """
from pyesdb.engine.sqlite import compacting
db = pyesdb.open(base)
store = db.store()
store.append("s", [NewEvent("T", "x" * 1000)] * 100)
compacting.STEP_PAGES = 1
begun = threading.Event()

def between_steps():
    if not begun.is_set():
        begun.set()
        while not forking.is_fork_waiting():
            time.sleep(0.001)
    forking.pause_for_fork()

compacting.pause_for_fork = between_steps
thread = threading.Thread(target=store.scavenge, kwargs={"rewrite": True})
thread.start()
begun.wait()
print(ended(child(lambda: append("child"))))
thread.join()
print(store.version("child"), store.verify().ok)
db.close()
"""
    assert output_of(TOOLS + code, str(data_dir)).splitlines() == ["[0]", "0 True"]


def test_a_backup_continues_while_its_process_forks(data_dir: Path, tmp_path: Path) -> None:
    code = """
db = pyesdb.open(base)
store = db.store()
for n in range(40):
    store.append("s", NewEvent("T", "x" * 100_000))
found = []

def fork(done, total):
    found.extend(ended(child(lambda: append("s"))))
    pid = os.fork()
    if pid == 0:
        raise KeyboardInterrupt          # it leaves the blocks that its parent is in
    ended(pid)

try:
    db.backup_store("default", sys.argv[2], on_progress=fork)
except KeyboardInterrupt:
    os._exit(0)
again = db.restore_backup(sys.argv[2], as_="again")
print(set(found), len(found) > 2, again.version("s"), store.version("s") == 39 + len(found))
db.close()
"""
    assert output_of(TOOLS + code, str(data_dir), str(tmp_path / "copy")) == "{0} True 39 True"


def test_grandchildren_keep_working_after_the_parent_closes(data_dir: Path) -> None:
    code = """
db = pyesdb.open(base)
db.store().append("s", NewEvent("T"))
come, left = os.pipe(), os.pipe()

def grandchild():
    os.close(left[1])
    os.read(left[0], 1)                  # the end of its parent
    for _ in range(50):
        append("grandchild")
    os.write(come[1], b"x")

def first():
    own = pyesdb.open(base)
    own.store().append("s", NewEvent("T"))
    child(grandchild)
    own.close()

print(ended(child(first)), db.store().version("s"))
db.close()
os.close(left[1])
os.read(come[0], 1)
with pyesdb.open(base) as db:
    print(db.store().version("grandchild"), db.store().verify().ok)
"""
    assert output_of(TOOLS + code, str(data_dir)).splitlines() == ["[0] 1", "49 True"]


def test_a_child_generates_its_own_ids() -> None:
    code = """
import ctypes
from pyesdb.model.ids import uuid7_bytes
uuid7_bytes()
out = os.pipe()
if ctypes.PyDLL(None).fork() == 0:
    os.write(out[1], uuid7_bytes()[8:])
    os._exit(0)
print(os.read(out[0], 8) != uuid7_bytes()[8:])
"""
    assert output_of(TOOLS.replace("sys.argv[1]", "''") + code) == "True"


def test_subprocesses_do_not_wait_for_a_store(data_dir: Path) -> None:
    """What starts another program copies nothing of this one: no hook runs."""
    from pyesdb.engine.sqlite import forking

    with pyesdb.open(data_dir) as db:
        db.store().append("s", pyesdb.NewEvent("T"))
        taken: list[float] = []
        keep_out = forking._block_threads
        forking._block_threads = lambda until: taken.append(until) is None and keep_out(until)  # type: ignore[assignment]
        try:
            assert output_of("print(1)") == "1"
        finally:
            forking._block_threads = keep_out
    assert taken == []


PLACES = """
import asyncio, atexit, gc, multiprocessing
from pyesdb import select

def leave(where):
    '''Leave what the parent is in, as a child that ends by itself does.'''
    append(where)
    raise SystemExit(0)

def at_end():
    print(ended(child(lambda: append("atexit"))), flush=True)

async def main():
    async with pyesdb.open_async(base) as db:
        store = db.store()
        writing = [asyncio.create_task(store.append("loop", NewEvent("T"))) for _ in range(20)]
        await asyncio.sleep(0)
        process = multiprocessing.get_context("fork").Process(target=append, args=("in-loop",))
        process.start()
        await asyncio.gather(*writing)
        await asyncio.to_thread(process.join)
        print(process.exitcode, await store.version("loop"), flush=True)

me = os.getpid()
if __name__ == "__main__":
    atexit.register(at_end)
    asyncio.run(main())
    db = pyesdb.open(base)
    store = db.store()
    store.append("work", [NewEvent("Job")] * 3)
    store.save_subscription("jobs", select.event_type("Job"))
    pids = []
    try:
        with store.consume("jobs") as consumer, store.follow(select.stream("work")) as follower:
            for n, event in enumerate(consumer):
                with consumer.handling(event):
                    next(follower)
                    pids.append(os.fork())
                    if pids[-1] == 0:
                        leave("in-handler")
                if n == 2:
                    break
    finally:
        if os.getpid() != me:
            gc.collect()
            os._exit(0)
    info = store.subscription_info("jobs")
    print(ended(*pids), info.position >= 3, info.in_flight, store.version("in-handler"), flush=True)
"""


def test_forks_work_in_an_event_loop_a_handler_and_atexit(data_dir: Path) -> None:
    said = output_of(TOOLS + PLACES, str(data_dir)).splitlines()
    assert said == ["0 19", "[0, 0, 0] True 0 2", "[0]"]
    with pyesdb.open(data_dir) as db:
        found = {name: db.store().version(name) for name in ("in-loop", "in-handler", "atexit")}
        assert found == {"in-loop": 0, "in-handler": 2, "atexit": 0}


SWEEPS = """
import asyncio
stop, busy = threading.Event(), threading.Event()

async def write(store, stream):
    while not stop.is_set():
        if (await store.append(stream, NewEvent("T"))).version > 3:
            busy.set()

async def serve():
    async with pyesdb.open_async(base) as db:
        stores = [await db.create_store(f"t{n}") for n in range(20)]
        await asyncio.gather(*(write(stores[n % 20], f"s{n}") for n in range(30)))

def append_to_all():
    with pyesdb.open(base) as own:
        for n in range(20):
            own.store(f"t{n}").append("child", NewEvent("T"), timeout=30)

thread = threading.Thread(target=lambda: asyncio.run(serve()))
thread.start()
busy.wait()
print(ended(*[child(append_to_all) for _ in range(6)]))
stop.set()
thread.join()
"""


def test_a_fork_is_safe_while_many_stores_are_committed_together(data_dir: Path) -> None:
    assert output_of(TOOLS + SWEEPS, str(data_dir)).splitlines() == [str([0] * 6)]


ORDER_OF_HOOKS = """
import os, sys
register = os.register_at_fork

def note(**hooks):
    caller = sys._getframe(1)
    if caller.f_code.co_name == "on_fork":
        caller = caller.f_back
    print(caller.f_globals["__name__"])
    register(**hooks)

os.register_at_fork = note
import pyesdb.engine.sqlite.forking
import concurrent.futures.thread
"""


def test_a_fork_waits_for_sqlite_before_it_blocks_the_thread_pools() -> None:
    registered = output_of(ORDER_OF_HOOKS).split()  # a fork calls the last hook first
    assert registered.index("concurrent.futures.thread") < registered.index(
        "pyesdb.engine.sqlite.forking"
    )
