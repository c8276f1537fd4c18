"""Compares a node with the others: its secret, its name and its clock.

A node that does not fit would serve only old replicas, or disturb the others, so it does not start.
Later differences are logged, and a node with a wrong clock leaves its work to the others. If only a
few of the others differ from this node, those nodes are the ones that do not fit.
"""

from __future__ import annotations

import socket
import time
from typing import TYPE_CHECKING

from pyesdb.cluster.members import in_url
from pyesdb.cluster.nats.configuration import node_of
from pyesdb.cluster.upkeep.duplicates import second_node
from pyesdb.model.errors import InvalidConfig
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from pyesdb.cluster.members import Member
    from pyesdb.cluster.nats.supervisor import LogServer

CLOCK_S = 5.0
"""How much clocks may differ. An event gets its time from the leader of its log."""
CONNECTED_S = 15.0
"""How long the server of another node may take to connect, if it can be reached."""
EVERY_S = 60.0
"""How often to compare after the start."""
CLOCK_EVERY_S = 10.0
"""How often to compare the clocks only."""
_REACHED_S = 1.0
_POLL_S = 0.1


class Checks:
    """What a node knows of the others through its nats-server.

    `follow`: deletes this node's logs if others have newer ones, and then returns True. Until then
    the others refuse its server, too.
    """

    def __init__(self, server: LogServer, follow: Callable[[], bool] = lambda: False) -> None:
        self.server = server
        self._follow = follow
        self._others = server.cluster.others

    def wait(self) -> None:
        """Wait until the other nodes that run have connected or refused this one, then compare.

        Raises InvalidConfig if this node does not fit.
        """
        end = time.monotonic() + CONNECTED_S
        looked = time.monotonic()  # most connect at once, and need no probe
        while time.monotonic() < end:
            silent = set(self.server.group.missing()) - set(self.server.group.refusing())
            if not silent:
                break
            if time.monotonic() - looked > _REACHED_S:
                if not any(map(_is_reached, silent)):
                    break
                looked = time.monotonic()
            time.sleep(_POLL_S)
        self.check()
        self.check_clock()
        # a clone gets this far if the other nodes could not be asked (`duplicates`)
        if self.server.group.has_met_its_name():
            raise second_node(self.server.cluster.node)

    def check(self) -> None:
        """Raise InvalidConfig if another secret or a second node of this name is found."""
        cluster = self.server.cluster
        refusing = self.server.group.refusing()
        if refusing and not self._follow():
            self._differ(
                refusing,
                f"{_names(refusing)} and this node have different secrets or cluster names",
                "give all nodes the same --cluster and the same content of --cluster-secret-file. "
                "If they match, a node has an earlier cluster's directory: start that node with an "
                "empty directory",
            )
        for name in self.server.group.connected():
            if node_of(name) == cluster.node and name != self.server.server_name:
                raise second_node(cluster.node)

    def check_clock(self) -> None:
        """Raise InvalidConfig if the clock of this node differs from most other clocks."""
        ahead = self.server.group.clocks()
        differing = [each for each in self._others if abs(ahead.get(each.name, 0)) > CLOCK_S]
        if differing:
            seconds = ahead[differing[0].name]
            self._differ(
                differing,
                f"the clock of this node is {abs(seconds):.0f} s "
                f"{'behind' if seconds > 0 else 'ahead of'} that of {_names(differing)}",
                "synchronize the clocks of all machines, for example with chrony",
            )

    def is_clock_wrong(self) -> bool:
        """Whether a majority of all nodes agrees on a time that differs from this node's."""
        ahead = self.server.group.clocks()
        return is_outvoted([ahead.get(each.name, 0.0) for each in self._others])

    def report(self) -> None:
        """Log what would keep this node from starting."""
        try:
            self.check()
            self.check_clock()
        except InvalidConfig as error:
            logger.error("%s", error)

    def _differ(self, nodes: list[Member], what: str, remedy: str) -> None:
        if 2 * len(nodes) > len(self._others):
            raise InvalidConfig(f"{what}: {remedy}")
        logger.warning("%s: %s", what, remedy)


def is_outvoted(ahead: list[float]) -> bool:
    """Whether a majority agrees on another time. `ahead`: the seconds of each other node.

    If all clocks differ, no node is better than this one, and they would pass their work around.
    """
    differing = [seconds for seconds in ahead if abs(seconds) > CLOCK_S]
    agreeing = (sum(0 <= other - one <= CLOCK_S for other in differing) for one in differing)
    return 2 * max(agreeing, default=0) > len(ahead) + 1


def _is_reached(member: Member) -> bool:
    try:
        socket.create_connection((member.host, member.log_port), _REACHED_S).close()
    except OSError:
        return False
    return True


def _names(members: Iterable[Member]) -> str:
    return " and ".join([f"{member.name} ({in_url(member.host)})" for member in members])
