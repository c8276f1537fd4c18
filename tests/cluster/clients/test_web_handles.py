"""The handles of HTTP clients on the nodes of a cluster."""

from functools import partial
from pathlib import Path

import pytest

from tests.support.cluster.served import SECRET, Served
from tests.support.cluster.store_elsewhere import shop
from tests.support.server.http import http_client
from tests.support.server.small_site import SmallSite, use_everything


@pytest.mark.slow
def test_a_node_without_a_replica_answers_every_kind_of_call(
    served: Served, tmp_path: Path
) -> None:
    _, (own, _) = shop(served)
    server = served.servers[own]
    SmallSite(server).work = partial(use_everything, tmp_path)
    with http_client(server.port, SECRET, "") as client:
        assert client.get("/do").text == "null"
        assert client.get("/read?local").content == client.get("/read").content
