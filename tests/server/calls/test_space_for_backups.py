"""Backups that clients fetch and send leave the disk to the events of all."""

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.server.calls import backup_transfers
from pyesdb.wire import files
from tests.support.server.proxy import Proxy, through_proxy
from tests.support.server.tools import Serving
from tests.support.waiting import until

SOON_S = 60.0
GIB = 1 << 30


class Disk(NamedTuple):
    total: int
    used: int
    free: int


@pytest.fixture
def drafts(tmp_path: Path) -> Path:
    """The directory where the server keeps what is on its way."""
    return tmp_path / "data" / "drafts"


@pytest.fixture
def backup(database: Any, tmp_path: Path) -> Path:
    """One of 5 MB, in a few parts."""
    database.create_store("large").append("s", [NewEvent("E", b"x" * 900_000) for _ in range(4)])
    database.store("large").append("s", [NewEvent("E", b"x" * 900_000)])
    path = tmp_path / "backup"
    database.backup_store("large", path)
    return path


@pytest.fixture
def tenant(database: Any, server: Serving) -> Iterator[Any]:
    token = operations.add_token(database, "seven", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(token)) as db:
        yield db


def sent(db: Any, path: Path, total: int | None = None) -> bytes:
    """Send the first part of a backup; returns the id of the transfer."""
    transfer, data = b"t" * 16, path.read_bytes()
    part = files.new_part(0, data[: files.PART_BYTES])
    db._backend.administer(files.SendPart(transfer, part, len(data) if total is None else total))
    return transfer


@pytest.fixture
def free(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Sets the free space of the disk."""

    def become(free: int) -> None:
        monkeypatch.setattr(backup_transfers, "disk_usage", lambda _: Disk(100 * GIB, 0, free))

    return become


def test_a_backup_does_not_use_the_reserve(
    server: Serving, tenant: Any, backup: Path, drafts: Path, free: Callable[[int], None]
) -> None:
    size = backup.stat().st_size
    free(GIB + 4 * size - 1)
    with pytest.raises(pyesdb.DiskFull, match="no disk space for a backup of"):
        tenant.restore_backup(backup, as_="again")
    free(GIB + 4 * size)
    tenant.restore_backup(backup, as_="again")
    server.app.service.shared.transfers.space.keep_free = 2 * GIB
    with pytest.raises(pyesdb.DiskFull):
        tenant.restore_backup(backup, as_="more")
    assert list(drafts.iterdir()) == []


def test_a_backup_transfer_is_aborted_when_the_disk_gets_too_full(
    tenant: Any, backup: Path, drafts: Path, free: Callable[[int], None]
) -> None:
    """While it is sent, while a store is made of it, and while one is written for a client."""
    free(50 * GIB)
    transfer = sent(tenant, backup)
    free(GIB)
    rest = files.new_part(files.PART_BYTES, backup.read_bytes()[files.PART_BYTES :][:1000])
    for _ in range(2):  # parts travel together, and a later one may meet the error first
        with pytest.raises(pyesdb.DiskFull, match="this backup any more"):
            tenant._backend.administer(files.SendPart(transfer, rest))
    assert list(drafts.iterdir()) == []

    def filled(done: int, total: int) -> None:
        if done:
            free(GIB - 1)

    free(50 * GIB)
    with pytest.raises(pyesdb.DiskFull):
        tenant.restore_backup(backup, as_="again", on_progress=filled)
    assert list(drafts.iterdir()) == []
    assert "again" not in tenant.list_stores()


def test_clients_of_one_token_share_the_transfer_limit(
    database: Any, server: Serving, tenant: Any, backup: Path, drafts: Path
) -> None:
    size = backup.stat().st_size
    server.app.service.shared.transfers.space.max_transfer_bytes = 2 * size - 1
    sent(tenant, backup)
    for refused in (
        lambda: tenant.restore_backup(backup, as_="again"),
        lambda: tenant.backup_store("large", backup.with_name("second")),
    ):
        with pytest.raises(
            pyesdb.LimitExceeded, match="Wait until the other transfers have ended"
        ) as found:
            refused()
        assert (found.value.setting, found.value.limit) == ("max_transfer_bytes", 2 * size - 1)
    other = operations.add_token(database, "other", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(other)) as db:
        db.restore_backup(backup, as_="again")
    tenant._backend.administer(files.EndTransfer(b"t" * 16))
    tenant.restore_backup(backup, as_="more")
    assert list(drafts.iterdir()) == []


def test_a_backup_is_refused_before_it_is_sent(
    server: Serving, tenant: Any, backup: Path, drafts: Path
) -> None:
    """What the client says of its size is believed only if that is more than it sends."""
    most = server.app.service.shared.transfers.space.max_transfer_bytes = 2 * files.PART_BYTES
    with pytest.raises(pyesdb.LimitExceeded):
        sent(tenant, backup)
    transfer = sent(tenant, backup, total=1)
    data = backup.read_bytes()
    part = files.new_part(files.PART_BYTES, data[files.PART_BYTES : most + 1])
    with pytest.raises(pyesdb.LimitExceeded):
        tenant._backend.administer(files.SendPart(transfer, part, 1))
    assert list(drafts.iterdir()) == []


def test_the_space_of_a_transfer_is_freed_when_the_client_closes(
    database: Any,
    server: Serving,
    backup: Path,
    drafts: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backup_transfers, "CHECK_S", 1e6)
    token = operations.add_token(database, "eight", stores=["*"], may=["manage"])
    with pyesdb.open(server.url(token)) as db:
        sent(db, backup)
        assert len(list(drafts.iterdir())) == 2
    until(lambda: not list(drafts.iterdir()))
    with pyesdb.open(server.url(token)) as db:
        sent(db, backup)
        operations.remove_token(database, "eight")
        until(lambda: not list(drafts.iterdir()))
    assert not server.app.service.shared.transfers.space._claims


def test_a_disconnect_ends_the_writing_of_its_clients_backup(
    database: Any,
    server: Serving,
    drafts: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun, ended = threading.Event(), threading.Event()

    def endless(*arguments: Any, **_options: bool) -> None:
        try:
            while True:
                arguments[-1](1, 2)
                begun.set()
                time.sleep(0.01)
        finally:
            ended.set()

    monkeypatch.setattr(backup_transfers, "write_backup", endless)
    token = operations.add_token(database, "nine", stores=["*"], may=["manage"])
    db = pyesdb.open(server.url(token))

    def back_up() -> None:
        with pytest.raises(pyesdb.PyesdbError):
            db.backup_store("default", tmp_path / "backup")

    caller = threading.Thread(target=back_up)
    caller.start()
    assert begun.wait(SOON_S)
    db.close()
    assert ended.wait(SOON_S)
    caller.join()
    until(lambda: not list(drafts.iterdir()))


@pytest.fixture
def proxy(server: Serving) -> Iterator[Proxy]:
    with through_proxy(server.port) as found:
        yield found


def test_a_disconnected_client_can_resume_for_a_while(
    database: Any,
    server: Serving,
    proxy: Proxy,
    backup: Path,
    drafts: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    token = operations.add_token(database, "ten", stores=["*"], may=["manage"])
    monkeypatch.setattr(backup_transfers, "CHECK_S", 0.01)
    with pyesdb.open(f"pyesdb://{token}@127.0.0.1:{proxy.port}") as db:
        transfer = sent(db, backup)
        (found,) = server.app.service.shared.transfers._transfers.values()
        proxy.cut()
        until(lambda: found.client.is_closed)
        rest = files.new_part(files.PART_BYTES, backup.read_bytes()[files.PART_BYTES :][:1000])
        size = db._backend.administer(files.SendPart(transfer, rest))
        assert size == files.PART_BYTES + 1000
        proxy.target = 1
        proxy.cut()
        until(lambda: found.client.is_closed)
        assert len(list(drafts.iterdir())) == 2
        monkeypatch.setattr(backup_transfers, "RESUME_S", 0.0)
        until(lambda: not list(drafts.iterdir()))
