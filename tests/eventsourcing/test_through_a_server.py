"""Applications whose target is the address of a server."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from eventsourcing.persistence import IntegrityError, OperationalError
from eventsourcing.system import MultiThreadedRunner, System

import pyesdb
from pyesdb import operations
from pyesdb.eventsourcing import Factory
from tests.support.eventsourcing.models import MODULE, Account, Accounts, Mirror, Source
from tests.support.server.tools import Serving, serving


@pytest.fixture
def database(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("XDG_STATE_HOME", str(data_dir.with_name("state")))
    with pyesdb.open(data_dir, durability="os") as found:
        yield found


@pytest.fixture
def server(database: Any) -> Iterator[Serving]:
    with serving(database) as found:
        yield found


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "all", stores=["*"], may=["manage"])


def at(url: str, **more: str) -> dict[str, str]:
    return {"PERSISTENCE_MODULE": MODULE, "PYESDB_URL": url, **more}


def test_clients_share_events_snapshots_and_conflicts(
    database: Any, server: Serving, token: str
) -> None:
    with Accounts(at(server.url(token))) as one, Accounts(at(server.url(token))) as other:
        account = Account("Ada")
        for n in range(1, 12):
            account.credit(Decimal(n))
        one.save(account)
        stale: Account = other.repository.get(account.id)
        assert stale.balance == 66
        assert other.snapshots is not None
        assert [found.originator_version for found in other.snapshots.get(account.id)][-1] == 10
        account.credit(Decimal(1))
        one.save(account)
        stale.credit(Decimal(2))
        with pytest.raises(IntegrityError):
            other.save(stale)
        assert isinstance(one.factory, Factory)
        assert token not in repr(one.factory.datastore)
    assert database.store_stats("accounts").events == 13


def test_a_subscription_gets_the_events_of_another_client(server: Serving, token: str) -> None:
    with (
        Accounts(at(server.url(token))) as one,
        Accounts(at(server.url(token))) as other,
        ThreadPoolExecutor(1) as thread,
        other.recorder.subscribe() as subscription,
    ):
        waiting = thread.submit(next, subscription)
        one.save(Account("Ada"))
        assert waiting.result(60).id == 1
        waiting = thread.submit(next, subscription, None)
        subscription.stop()
        assert waiting.result(60) is None


def test_a_system_processes_each_notification_once(
    database: Any, server: Serving, token: str
) -> None:
    for count in (1, 2):
        with MultiThreadedRunner[Any](System([[Source, Mirror]]), at(server.url(token))) as runner:
            runner.get(Source).save(Account("Ada"))
            runner.get(Mirror).recorder.wait("Source", count, timeout=60)
    assert database.store_stats("mirror").events == 2


def test_read_and_write_rights_are_enough_for_an_existing_store(
    database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = operations.add_token(database, "app", stores=["accounts"], may=["read", "write"])
    monkeypatch.setenv("PYESDB_TOKEN", token)
    with pytest.raises(OperationalError, match="may not manage store 'accounts'"):
        Accounts(at(server.url()))
    database.create_store("accounts")
    with Accounts(at(server.url())) as app:
        account = Account("Ada")
        app.save(account)
        app.take_snapshot(account.id)
        again: Account = app.repository.get(account.id)
        assert again.owner == "Ada"


def test_an_unknown_token_is_refused_and_not_shown(server: Serving) -> None:
    with pytest.raises(OperationalError) as refused:
        Accounts(at(server.url("pyesdb_wrong/x")))
    assert isinstance(refused.value.__cause__, pyesdb.Unauthenticated)
    assert "pyesdb_wrong" not in str(refused.value)


def test_durability_is_refused_for_a_server(server: Serving, token: str) -> None:
    with pytest.raises(OSError, match="a server has its own"):
        Accounts(at(server.url(token), PYESDB_DURABILITY="os"))


def test_the_store_of_an_address_is_not_ignored(database: Any, server: Serving, token: str) -> None:
    """Else the applications of all tenants would write into the store `accounts`."""
    url = server.url(token, "tenant-acme")
    with pytest.raises(OSError, match="set ACCOUNTS_PYESDB_STORE_ID") as refused:
        Accounts(at(url))
    assert token not in str(refused.value)
    with Accounts(at(url, ACCOUNTS_PYESDB_STORE_ID="tenant-acme")) as app:
        app.save(Account("Ada"))
    assert list(database.list_stores()) == ["default", "tenant-acme"]
