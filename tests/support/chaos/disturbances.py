"""A kill, a pause or a partition that hits one step of a change of members."""

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import Literal, NamedTuple

from tests.support.chaos.nodes import Nodes

Kind = Literal["kill", "pause", "cut off", "partition"]
_PARTS = "node", "nats-server", "node and nats-server"


class Disturbance(NamedTuple):
    """It begins `delay` seconds after its step, and lasts for at least `seconds`."""

    kind: Kind
    victims: tuple[str, ...]
    part: str
    """Which processes a kill or a pause hits."""
    delay: float
    seconds: float

    def __str__(self) -> str:
        part = f" ({self.part})" if self.kind in ("kill", "pause") else ""
        victims = " and ".join(self.victims)
        return f"{self.kind} {victims}{part} after {self.delay:.1f} s, for {self.seconds:.0f} s"


def draw(random: Random, names: Sequence[str], *, has_network: bool) -> Disturbance:
    """Choose a disturbance of the named nodes. It depends on nothing but the arguments."""
    kinds: list[Kind] = ["kill", "pause"]
    if has_network:
        kinds += ["cut off", "partition", "partition"]
    kind = random.choice(kinds)
    count = random.randint(1, max(1, len(names) // 2)) if kind == "partition" else 1
    victims = tuple(sorted(random.sample(names, count)))
    delay = random.choice([0.0, random.uniform(0, 0.3), random.uniform(0, 4)])
    return Disturbance(kind, victims, random.choice(_PARTS), delay, random.uniform(2, 20))


@contextmanager
def disturbing(
    nodes: Nodes, disturbance: Disturbance, restart: Callable[[str], None]
) -> Generator[None]:
    """Apply a disturbance for the duration of a block. `restart` starts a killed node."""
    name, victims = disturbance.victims[0], disturbance.victims
    node, log = "node" in disturbance.part, "nats-server" in disturbance.part
    with ExitStack() as stack:
        match disturbance.kind:
            case "kill":
                nodes.signal(name, SIGKILL, node=node, log=log)
                yield
                restart(name) if node else nodes.recovered(name)
            case "pause":
                nodes.signal(name, SIGSTOP, node=node, log=log)
                stack.callback(nodes.signal, name, SIGCONT, node=node, log=log)
                yield
                nodes.recovered(name)
            case "cut off":
                with nodes.cutting_off(name):
                    yield
            case "partition":
                if len(victims) > 1:  # they may be most of a log's servers
                    stack.enter_context(nodes.excusing_pauses())
                with nodes.separating(victims, sorted(set(nodes.names) - set(victims))):
                    yield
