"""The faults. Each returns when all nodes run again."""

import os
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

from pyesdb import PyesdbError
from pyesdb.engine.sqlite import pages
from tests.support.chaos.history import Broken
from tests.support.chaos.load import SHARED
from tests.support.chaos.log_damage import blocks, damage, is_of_shared_stream, period_of
from tests.support.chaos.nodes import START_S, Nodes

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
    nodes.end_logs([name])
    return f"killed the nats-server of {name}"


def restart_two_logs(nodes: Nodes, random: Random) -> str:
    """Of three nats-servers, only one keeps running. All nodes keep running."""
    names, number = random.sample(nodes.names, 2), random.choice([SIGKILL, SIGTERM])
    nodes.end_logs(names, number)
    return f"ended the nats-servers of {' and '.join(names)} at once, with {number.name}"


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
    """A node has lost a copy. When it has begun to make it again, it or another node is killed."""
    return "; ".join([_kill_copying(nodes, random, store) for store in SHARED])


def _kill_copying(nodes: Nodes, random: Random, store: str) -> str:
    name = random.choice(having(nodes, store))
    victim = random.choice([name, random.choice(having(nodes, store))])
    folder, drafts = file_of(nodes, name, store).parent, nodes.data(name) / "drafts"
    nodes.end(name)
    shutil.rmtree(folder)
    left, end = set(drafts.iterdir()), time.monotonic() + START_S
    nodes.launch(name)
    while not (is_fetched := bool(set(drafts.iterdir()) - left)) and not folder.exists():
        if time.monotonic() > end:
            raise TimeoutError(f"{name} has not begun to copy {store} within {START_S:.0f} s")
        time.sleep(0.001)
    time.sleep(random.uniform(0, 0.05))
    nodes.signal(victim, SIGKILL, node=True, log=False)
    nodes.launch(victim)
    nodes.wait_until_ready(sorted({name, victim}))
    source = "another node" if is_fetched else "its log"
    return f"killed {victim} while {name} made {store} again from {source}"


def file_of(nodes: Nodes, name: str, store: str) -> Path:
    """Where a node has its copy of a store."""
    return nodes.data(name) / "stores" / store / "store.db"


def having(nodes: Nodes, store: str) -> list[str]:
    """The nodes that have a copy of a store."""
    return [name for name in nodes.names if file_of(nodes, name, store).exists()]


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


def shorten_logs(nodes: Nodes, random: Random) -> str:
    """From now on the logs have hardly any entries, so a lost copy must come from another node."""
    name = random.choice(nodes.names)
    nodes.end(name)
    nodes.hurry(name, "shorten")
    nodes.begin([name])
    return f"restarted {name}, which shortens the logs all the time now"


def damage_store(nodes: Nodes, random: Random) -> str:
    """A disk that returns something else than was written. The node must find and report that."""
    store = random.choice(("$system", *SHARED))
    name = random.choice(having(nodes, store))
    file = file_of(nodes, name, store)
    nodes.end(name)
    done = f"{flip(file, random)} of store {store} of {name}"
    inode, said = file.stat().st_ino, len(nodes.said(name))
    nodes.begin([name])
    end = time.monotonic() + START_S
    while not is_intact(file):
        if time.monotonic() > end:
            raise Broken(f"{done}, and it is still flipped")
        time.sleep(0.5)
    report = "is being rebuilt" if store == "$system" else f"Store {store} is being copied from"
    # in the same file, the bit was in an unused page that has been written since
    if file.stat().st_ino != inode and report not in nodes.said(name)[said:]:
        raise Broken(f"{done}, and the node has replaced the file without a report")
    return done


def is_intact(path: Path) -> bool:
    """Whether all pages of a file match their checksums. Its node does not notice this."""
    try:
        return not pages.find_damaged(path, lambda *_: None, 1)
    except PyesdbError:  # it is being replaced
        return False


def damage_log(nodes: Nodes, random: Random) -> str:
    """The same in any file of nats-server."""
    name = random.choice(nodes.names)
    nodes.end(name)
    return damage(nodes, name, random.choice(blocks(nodes, name)), partial(flip, random=random))


def cut_log(nodes: Nodes, random: Random) -> str:
    """Any file of nats-server has lost its end."""
    name = random.choice(nodes.names)
    nodes.end(name)
    return damage(nodes, name, random.choice(blocks(nodes, name)), partial(cut, random=random))


def damage_entries(nodes: Nodes, random: Random) -> str:
    """One of these two in the log of a busy store, so that every run needs a report."""
    name = nodes.leader(random.choice(SHARED))  # its server has the log
    nodes.end(name)
    found = blocks(nodes, name)
    shared = [path for path in found if period_of(path, nodes.data(name))[0] in SHARED]
    block = random.choice(shared or found)  # stores that sleep all the time have none
    return damage(nodes, name, block, partial(random.choice([flip, cut]), random=random))


def damage_shared_stream(nodes: Nodes, random: Random) -> str:
    """The same in a stream that stores share. The node then reads it from its first message."""
    name = nodes.leader(SHARED[0])
    nodes.end(name)
    paths = blocks(nodes, name)
    block = random.choice([path for path in paths if is_of_shared_stream(path)] or paths)
    return damage(nodes, name, block, partial(random.choice([flip, cut]), random=random))


def cut(path: Path, random: Random) -> str:
    """Take the end of a file, and say how much."""
    size = random.randrange(path.stat().st_size)
    os.truncate(path, size)
    return f"cut all after byte {size}"


def flip(path: Path, random: Random) -> str:
    """Change one bit of a file, and say which."""
    place, bit = random.randrange(path.stat().st_size), random.randrange(8)
    with path.open("r+b") as file:
        file.seek(place)
        changed = file.read(1)[0] ^ (1 << bit)
        file.seek(place)
        file.write(bytes([changed]))
    return f"flipped bit {bit} of byte {place}"


def delete_log(nodes: Nodes, random: Random, name: str = "") -> str:
    """The node joins the others with an empty log server."""
    name = name or random.choice(nodes.names)
    nodes.end(name)
    shutil.rmtree(nodes.data(name) / "log")
    nodes.begin([name])
    return f"deleted the logs of {name}"


def cut_off(nodes: Nodes, random: Random) -> str:
    """As a broken cable: programs do not reach the node, either."""
    name, seconds = random.choice(nodes.names), random.uniform(1, 30)
    with nodes.cutting_off(name):
        time.sleep(seconds)
    return f"cut off {name} for {seconds:.0f} s"


def separate(nodes: Nodes, random: Random) -> str:
    """Both still reach the third node, and are reached by programs."""
    one, other = random.sample(nodes.names, 2)
    seconds = random.uniform(1, 30)
    with nodes.separating([one], [other]):
        time.sleep(seconds)
    return f"separated {one} from {other} for {seconds:.0f} s"


def fill_disk(nodes: Nodes, random: Random) -> str:
    """The disk of a node is full, and then has room again."""
    name, seconds = random.choice(nodes.names), random.uniform(5, 20)
    nodes.fill_disk(name, seconds)
    return f"left {name} without disk space for {seconds:.0f} s"


APART = cut_off, separate, fill_disk
"""They need a network and disks for the nodes (machines.py)."""
KILLS = kill_node, kill_log, kill_leader, kill_follower, kill_two, kill_all, kill_copying
RESTARTS = restart_all, restart_two_logs, shorten_logs
DAMAGES = damage_store, damage_log, cut_log, damage_entries, damage_shared_stream, delete_log
FAULTS: dict[str, Fault] = {
    fault.__name__: fault for fault in (*KILLS, pause, *RESTARTS, *DAMAGES, *APART)
}
