"""A store that some nodes do not have, as a fixture."""

import pyesdb
from pyesdb import NewEvent
from tests.support.cluster.placement import FIVE, having, hosts
from tests.support.cluster.served import Served
from tests.support.waiting import equals, until


def shop(served: Served) -> tuple[list[int], list[int]]:
    """Make a store. Returns the nodes that keep it, and the others."""
    with pyesdb.open(served.url(0)) as db:
        db.create_store("shop").append("s", NewEvent("E", 0))
    served.nodes.catch_up()
    keeping = hosts(served.nodes, "shop")
    until(lambda: equals(having(served.nodes, "shop"), keeping))
    numbers = {name: number for number, name in enumerate(FIVE)}
    return [numbers.pop(name) for name in sorted(keeping)], list(numbers.values())
