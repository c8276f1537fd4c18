"""A running client waits for the restore of a database that has started empty."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.clock import Clock
from tests.support.server.proxy import through_proxy
from tests.support.server.tools import serving
from tests.support.waiting import equals, until


class Disaster:
    """`app` is connected to `old`. `new` is empty, and backs up to the same URL."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._stack, self.url = stack, (folder / "bucket").as_uri()
        self.old, self.new = (
            stack.enter_context(pyesdb.open(folder / name, durability="os")) for name in "ab"
        )
        self.old.create_store("acme").append("s", NewEvent("E"))
        token = operations.add_token(self.old, "app", stores=["*"], may=["read"], expires=60)
        for db in self.old, self.new:
            operations.ship(db, self.url)
        self._proxy = stack.enter_context(
            through_proxy(stack.enter_context(serving(self.old)).port)
        )
        address = f"pyesdb://{token}@127.0.0.1:{self._proxy.port}"
        self.app = stack.enter_context(pyesdb.open(address, timeout=0.3))

    def move_to(self, db: pyesdb.Database) -> None:
        self._proxy.target = self._stack.enter_context(serving(db)).port
        self._proxy.cut()

    def read(self) -> object:
        try:
            return self.app.store("acme").version("s")
        except pyesdb.PyesdbError as error:
            return error


@pytest.fixture
def disaster(tmp_path: Path, clock: Clock) -> Iterator[Disaster]:
    with ExitStack() as stack:
        yield Disaster(tmp_path, stack)


@pytest.mark.slow
def test_a_client_continues_once_the_restore_has_brought_its_token_back(disaster: Disaster) -> None:
    disaster.move_to(disaster.new)
    until(lambda: "not know" in str(disaster.read()))
    assert isinstance(disaster.read(), pyesdb.ConnectionLost)
    assert not operations.restore_database(disaster.new, disaster.url).errors
    until(lambda: equals(disaster.read(), 0))
    operations.remove_token(disaster.new, "app")
    until(lambda: isinstance(disaster.read(), pyesdb.Unauthenticated))


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["removed", "expired"])
def test_a_removed_or_expired_token_ends_the_client(
    disaster: Disaster, clock: Clock, fate: str
) -> None:
    disaster.move_to(disaster.new)
    until(lambda: "not know" in str(disaster.read()))
    if fate == "removed":
        operations.remove_token(disaster.old, "app")
        disaster.move_to(disaster.old)
    else:
        clock.move(seconds=61)
        operations.restore_database(disaster.new, disaster.url)
    until(lambda: isinstance(disaster.read(), pyesdb.Unauthenticated))


@pytest.mark.slow
@pytest.mark.parametrize("revoke", [operations.remove_token, operations.rotate_token])
def test_a_token_that_the_new_database_has_revoked_ends_the_client(
    disaster: Disaster, revoke: Callable[[pyesdb.Database, str], object]
) -> None:
    operations.restore_database(disaster.new, disaster.url)
    revoke(disaster.new, "app")
    disaster.move_to(disaster.new)
    until(lambda: isinstance(disaster.read(), pyesdb.Unauthenticated))


@pytest.mark.slow
@pytest.mark.parametrize("has_failure", [False, True])
def test_a_server_gets_the_tokens_after_the_stores(disaster: Disaster, has_failure: bool) -> None:
    new, counts = disaster.new, list[int]()
    token = operations.add_token(new, "admin", stores=["*"], may=["admin"])
    if has_failure:
        new.create_store("acme")
    with serving(new) as server, pyesdb.open(server.url(token)) as db:
        report = operations.restore_database(
            db, disaster.url, on_store=lambda _: counts.append(len(operations.tokens(new)))
        )
    assert (set(counts), len(operations.tokens(new))) == ({1}, 2)
    assert ("Stop your application" in str(report.catalog.warnings)) == has_failure
