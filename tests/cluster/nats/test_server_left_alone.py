"""A log server that has lost all others holds no elections until one of them is back."""

import pytest

from pyesdb.cluster.nats.process import find_server_pid
from tests.support.cluster.fixtures import Make, three
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.timeout(280)
def test_a_lone_server_waits_for_the_others_and_then_joins_them(make: Make) -> None:
    members = three()
    servers = [make(members, name) for name in "abc"]
    alone, *others = servers
    for server in servers:
        server.start()
    alone.wait_until_formed(120)
    until(lambda: alone._had_others)
    name, pid = alone.server_name, find_server_pid(alone.folder)
    log = alone.folder / "nats-server.log"
    logged = log.stat().st_size

    for server in others:
        server.stop()
    until(lambda: b"Waiting for routing" in log.read_bytes()[logged:])
    assert find_server_pid(alone.folder) not in (pid, None)

    others[0].start()
    alone.wait_until_formed(120)
    assert alone.server_name == name
