"""An erasure asks whether a node that is not a member may have the data."""

from unittest.mock import MagicMock

import pytest

from pyesdb import Unavailable
from pyesdb.cluster.admin.erasure import Erasure
from pyesdb.cluster.members import cluster_of
from pyesdb.model.calls.administration import EraseTraces
from tests.support.membership.nodes import SECRET, address_of

REQUEST = EraseTraces("shop-1", 1, 7)


def test_a_node_with_nothing_to_erase_does_not_confirm_while_the_member_lists_differ() -> None:
    erasure = MagicMock()  # every other step succeeds
    assert Erasure.erase_traces(erasure, REQUEST) == ""
    erasure.check_members.side_effect = Unavailable("The members are not settled.")
    assert Erasure.erase_traces(erasure, REQUEST) == "The members are not settled."


def test_an_erasure_is_not_confirmed_if_a_node_has_joined_meanwhile() -> None:
    erasure = MagicMock()
    erasure._server.cluster = cluster = cluster_of("shop", "a", map(address_of, "abc"), SECRET)
    erasure._peers.ask.return_value = erasure.erase_traces.return_value = ""
    Erasure._erase_everywhere(erasure, REQUEST)

    def join(_request: EraseTraces) -> str:
        cluster.members += (address_of("d"),)
        return ""

    erasure.erase_traces = join
    with pytest.raises(Unavailable, match="A node has joined meanwhile"):
        Erasure._erase_everywhere(erasure, REQUEST)
