"""The home of each store of a cluster: the node to which all clients send its calls.

This spreads the work over the nodes, and the clients of one store see each other's events at once.
A node names the home when a store is found, as one of the hosts in the client's address. Each host
has a link, which connects when it is first needed and fails over to the other hosts.

Invariants:
- A store that has handles keeps its link, so none of its calls overtakes another.
- All links end with the first one, which carries the requests and the stores without a home.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pyesdb.model.mutexes import new_lock

if TYPE_CHECKING:
    from pyesdb.client.address import Address
    from pyesdb.client.link import Link

STORES_MAX = 100_000
"""How many homes are remembered. At this limit, those stores that have no handles are forgotten."""
ASK_AGAIN_S = 60.0
"""How often a store without handles may get another home, because the nodes may have changed."""


@dataclass(slots=True)
class _Home:
    incarnation: int
    link: Link
    due: float
    """When to ask for it again (monotonic seconds)."""


class Homes:
    """The links of one client. `link_to(address)` makes one; `used()`: the stores with handles."""

    def __init__(
        self,
        address: Address,
        link_to: Callable[[Address], Link],
        used: Callable[[], Collection[str]],
    ) -> None:
        hosts = address.hosts
        turns = range(len(hosts) if address.spread else 1)
        self.links = [link_to(address._replace(hosts=hosts[n:] + hosts[:n])) for n in turns]
        """In the order of the hosts."""
        self._used = used
        self._mutex = new_lock()
        self._by_store: dict[str, _Home] = {}

    def of(self, store_id: str) -> Link:
        """The link for the calls of a store."""
        found = self._by_store.get(store_id)
        return self.links[0] if found is None else found.link

    def knows(self, store_id: str, incarnation: int | None = None) -> bool:
        """Whether the home of a store id, or of one of its histories, is known without asking."""
        found = self._by_store.get(store_id)
        if found is None:
            return len(self.links) == 1
        return incarnation is None or incarnation <= found.incarnation

    def is_due(self, store_id: str) -> bool:
        """Whether it is time to ask for the home of a store again. True once per interval."""
        found = self._by_store.get(store_id)
        if found is None or (now := time.monotonic()) < found.due:
            return False
        found.due = now + ASK_AGAIN_S
        return True

    def forget(self, store_id: str) -> None:
        """Let a store that has no handles get another home."""
        with self._mutex:
            self._by_store.pop(store_id, None)

    def settle(self, store_id: str, incarnation: int, host: int | None) -> Link:
        """Record the index of the host that a node has named, unless the store already has a home.

        Returns the link of the store.
        """
        link = self.links[0]
        if host is not None and 0 <= host < len(self.links):
            link = self.links[host]
            link.moving.make_home()
        with self._mutex:
            if len(self._by_store) >= STORES_MAX:
                used = set(self._used())
                self._by_store = {id_: one for id_, one in self._by_store.items() if id_ in used}
            if not self.knows(store_id, incarnation):
                self._by_store[store_id] = _Home(incarnation, link, time.monotonic() + ASK_AGAIN_S)
            return self.of(store_id)
