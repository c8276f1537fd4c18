"""Consumers of both releases repeat each other's effects, and nothing is stored twice."""

from collections.abc import Callable

import pytest

from tests.support.versions.fixtures import LATEST, Process
from tests.system.versions.test_client_and_server import Server, connect, server

__all__ = ["connect", "server"]
pytestmark = pytest.mark.slow

CONSUME = """
def consume(name):
    with store.consume(name) as consumer:
        event = consumer.get(60)
        consumer.nack(event, 'retry', delay=0)
    return event

def issue():
    effect_id = consume('issue').effect_id('issue')
    return store.append('invoices', NewEvent('Issued'), command_id=effect_id).duplicate
"""


@pytest.mark.parametrize("server_version", ["today", LATEST])
@pytest.mark.parametrize("versions", [(LATEST, "today"), ("today", LATEST)], ids="-then-".join)
def test_both_releases_derive_the_same_ids_during_a_deploy(
    server: Server, connect: Callable[[str], Process], server_version: str, versions: list[str]
) -> None:
    server.start(server_version)
    clients = {version: connect(version) for version in versions}
    for client in clients.values():
        client("store = db.store()" + CONSUME)
    released = clients[LATEST]
    released("store.append('orders', NewEvent('Due')).version")
    released("store.save_subscription('issue', select.event_type('Due')); None")
    released("store.save_subscription('charge', select.event_type('Issued')); None")
    released("consume('issue').position")
    assert [client("issue()") for client in clients.values()] == [False, True]
    keys = {client("str(consume('charge').effect_id('charge'))") for client in clients.values()}
    assert len(keys) == 1


def test_an_append_that_the_server_has_marked_is_repeated_after_a_reconnect(
    server: Server, connect: Callable[[str], Process]
) -> None:
    """A client names the id that it has sent, to check that the history is the same."""
    server.start("today")
    released, today = connect(LATEST), connect("today")
    append = "store.append('s', NewEvent('E'), command_id=pyesdb.to_command_id('a')).duplicate"
    released("store = db.create_store('shop')")
    today("store = db.store('shop')")
    assert released(append) is False
    assert today("pyesdb.model.raw_ids.has_mark(store.read('s').first().id.bytes)")
    server.kill()
    server.start("today")
    assert released(append) is today(append) is True
