"""The faults. Each returns when all nodes run again."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP

from pyesdb import PyesdbError
from pyesdb.sqlite import pages
from tests.chaos.history import Broken
from tests.chaos.load import SHARED
from tests.chaos.nodes import START_S, Nodes
from tests.machine.plugin import other_pythons

Fault = Callable[[Nodes, Random], str]
"""Does something bad, and returns what."""


def kill_node(nodes: Nodes, random: Random) -> str:
    """Its nats-server goes on."""
    name = random.choice(nodes.names)
    nodes.signal(name, SIGKILL, node=True, log=False)
    nodes.begin([name])
    return f"killed the process of {name}"


def kill_log(nodes: Nodes, random: Random) -> str:
    """Its node goes on, and starts it again."""
    name = random.choice(nodes.names)
    nodes.kill_log(name)
    return f"killed the nats-server of {name}"


def kill_leader(nodes: Nodes, random: Random) -> str:
    """The node whose server leads the log of a busy store."""
    store = random.choice(SHARED)
    return f"{kill_both(nodes, random, nodes.leader(store))}, the leader of {store}"


def kill_follower(nodes: Nodes, random: Random) -> str:
    """Another one."""
    store = random.choice(SHARED)
    leader = nodes.leader(store)
    name = random.choice([name for name in nodes.names if name != leader])
    return f"{kill_both(nodes, random, name)}, not the leader of {store}"


def kill_both(nodes: Nodes, random: Random, name: str) -> str:
    """As if the machine had gone, though not its caches."""
    nodes.signal(name, SIGKILL, node=True, log=True)
    time.sleep(random.uniform(0, 15))
    nodes.begin([name])
    return f"killed {name} with its nats-server"


def kill_two(nodes: Nodes, random: Random) -> str:
    """Of three nodes, no majority is left."""
    names, seconds = random.sample(nodes.names, 2), random.uniform(0, 20)
    for name in names:
        nodes.signal(name, SIGKILL, node=True, log=True)
    time.sleep(seconds)
    nodes.begin(names)
    return f"killed {' and '.join(names)} with their nats-servers for {seconds:.0f} s"


def kill_copying(nodes: Nodes, random: Random) -> str:
    """A node has lost its copies, and is killed when it has begun to make them again."""
    name = random.choice(nodes.names)
    nodes.end(name)
    for store in SHARED:
        shutil.rmtree(nodes.data(name) / "stores" / store, ignore_errors=True)
    nodes.begin([name])
    time.sleep(random.uniform(0, 0.3))
    nodes.signal(name, SIGKILL, node=True, log=False)
    nodes.begin([name])
    return f"deleted copies of {name}, and killed it while it made them again"


def kill_all(nodes: Nodes, random: Random) -> str:
    """Nobody is left."""
    names = random.sample(nodes.names, len(nodes.names))
    for name in names:
        nodes.signal(name, SIGKILL, node=True, log=True)
    nodes.begin(names)
    return "killed all nodes with their nats-servers"


def pause(nodes: Nodes, random: Random) -> str:
    """As a machine that swaps, or that is moved."""
    name, seconds = random.choice(nodes.names), random.uniform(1, 30)
    what = random.choice([(True, False), (False, True), (True, True)])
    nodes.signal(name, SIGSTOP, node=what[0], log=what[1])
    time.sleep(seconds)
    nodes.signal(name, SIGCONT, node=what[0], log=what[1])
    nodes.recovered(name)
    paused = {(True, False): "process", (False, True): "nats-server", (True, True): "processes"}
    return f"paused the {paused[what]} of {name} for {seconds:.0f} s"


def restart_all(nodes: Nodes, random: Random) -> str:
    """One after the other, as for a new version."""
    names = random.sample(nodes.names, len(nodes.names))
    for name in names:
        nodes.end(name)
        nodes.begin([name])
    return f"restarted {', '.join(names)}, one after the other"


def change_python(nodes: Nodes, random: Random) -> str:
    """A node goes on with another version of Python, if `make slow` has prepared any."""
    name, python = random.choice(nodes.names), random.choice(other_pythons() or [sys.executable])
    nodes.restart_through(name, ["sh", "-c", 'shift; exec "$0" "$@"', python])
    return f"restarted {name} with the Python of {Path(python).parents[1].name}"


def shorten_logs(nodes: Nodes, random: Random) -> str:
    """From now on the logs have hardly any entries, so a lost copy must come from another node."""
    name = random.choice(nodes.names)
    nodes.restart_through(name, [sys.executable, str(Path(__file__).with_name("hasty_node.py"))])
    return f"restarted {name}, which shortens the logs all the time now"


def damage_store(nodes: Nodes, random: Random) -> str:
    """A disk that returns something else than was written. The node must find that by itself."""
    store = random.choice(("$system", *SHARED))
    files = {name: nodes.data(name) / "stores" / store / "store.db" for name in nodes.names}
    name = random.choice([name for name, file in files.items() if file.exists()])
    nodes.end(name)
    bit = flip(files[name], random)
    nodes.begin([name])
    end = time.monotonic() + START_S
    while not is_intact(files[name]):
        if time.monotonic() > end:
            raise Broken(f"{bit} of store {store} of {name} is still flipped")
        time.sleep(0.5)
    return f"flipped {bit} of store {store} of {name}"


def is_intact(path: Path) -> bool:
    """Whether all pages of a file match their checksums. Its node does not notice this."""
    try:
        return not pages.damaged(path, lambda *_: None, 1)
    except PyesdbError:  # it is being replaced
        return False


def damage_log(nodes: Nodes, random: Random) -> str:
    """The same in a file of nats-server."""
    name = random.choice(nodes.names)
    nodes.end(name)
    path = random.choice(blocks(nodes, name))
    bit = flip(path, random)
    nodes.begin([name])
    return f"flipped {bit} of {path.relative_to(nodes.folder)}"


def cut_log(nodes: Nodes, random: Random) -> str:
    """A file of nats-server has lost its end."""
    name = random.choice(nodes.names)
    nodes.end(name)
    path = random.choice(blocks(nodes, name))
    size = random.randrange(path.stat().st_size)
    os.truncate(path, size)
    nodes.begin([name])
    return f"cut {path.relative_to(nodes.folder)} to {size} bytes"


def blocks(nodes: Nodes, name: str) -> list[Path]:
    """The files in which the nats-server of a node has entries."""
    return sorted(path for path in (nodes.data(name) / "log").rglob("*.blk") if path.stat().st_size)


def flip(path: Path, random: Random) -> str:
    """Change one bit of a file, and say which."""
    place, bit = random.randrange(path.stat().st_size), random.randrange(8)
    with path.open("r+b") as file:
        file.seek(place)
        changed = file.read(1)[0] ^ (1 << bit)
        file.seek(place)
        file.write(bytes([changed]))
    return f"bit {bit} of byte {place}"


def delete_log(nodes: Nodes, random: Random) -> str:
    """The node joins the others with an empty log server."""
    name = random.choice(nodes.names)
    nodes.end(name)
    shutil.rmtree(nodes.data(name) / "log")
    nodes.begin([name])
    return f"deleted the logs of {name}"


def cut_off(nodes: Nodes, random: Random) -> str:
    """As a broken cable: programs do not reach the node, either."""
    name, seconds = random.choice(nodes.names), random.uniform(1, 30)
    nodes.cut_off(name, seconds)
    return f"cut off {name} for {seconds:.0f} s"


def separate(nodes: Nodes, random: Random) -> str:
    """Both still reach the third node, and are reached by programs."""
    one, other = random.sample(nodes.names, 2)
    seconds = random.uniform(1, 30)
    nodes.separate(one, other, seconds)
    return f"separated {one} from {other} for {seconds:.0f} s"


def fill_disk(nodes: Nodes, random: Random) -> str:
    """The disk of a node is full, and then has room again."""
    name, seconds = random.choice(nodes.names), random.uniform(5, 20)
    nodes.fill_disk(name, seconds)
    return f"left {name} without disk space for {seconds:.0f} s"


APART = cut_off, separate, fill_disk
"""They need a network and disks for the nodes (machines.py)."""
KILLS = kill_node, kill_log, kill_leader, kill_follower, kill_two, kill_all, kill_copying
RESTARTS = restart_all, change_python, shorten_logs
DAMAGES = damage_store, damage_log, cut_log, delete_log
FAULTS: dict[str, Fault] = {
    fault.__name__: fault for fault in (*KILLS, pause, *RESTARTS, *DAMAGES, *APART)
}
