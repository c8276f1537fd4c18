"""A client that does not administer the server gets no path of it, whatever goes wrong."""

import os
import shutil
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.config.keys import KeySource
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.model.errors import DiskFull, Unavailable
from pyesdb.server.calls import backup_transfers
from pyesdb.transfer.copying import copy_events
from pyesdb.wire import messages
from tests.support.server.tools import Serving

SOON_S = 60.0


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Everything that clients get from their server."""
    found: list[bytes] = []
    from_server = messages.from_server

    def noted(data: Any) -> Any:
        found.append(bytes(data))
        return from_server(data)

    monkeypatch.setattr(messages, "from_server", noted)
    return found


@pytest.fixture
def token(database: Any) -> str:
    database.create_store("tenant-7").append("s", [NewEvent("E", b"x" * 900) for _ in range(100)])
    return operations.add_token(database, "seven", stores=["tenant-7*"], may=["manage"])


@pytest.fixture
def tenant(told: list[bytes], server: Serving, token: str, tmp_path: Path) -> Iterator[Any]:
    with pyesdb.open(server.url(token)) as db:
        yield db
    everything = b"".join(told)
    assert len(told) > 1
    for place in (tmp_path / "data", sys.executable):
        assert os.fsencode(place) not in everything


def message(function: Callable[[], Any]) -> str:
    with pytest.raises(pyesdb.PyesdbError) as caught:
        function()
    return str(caught.value)


def test_a_tenant_sees_no_data_directory_in_the_settings(tenant: Any) -> None:
    infos = tenant.store("tenant-7").info(), tenant.list_stores()["tenant-7"]
    assert [info.config.data_dir for info in infos] == ["", ""]
    assert tenant.get_store_config("tenant-7").data_dir == ""
    assert tenant.update_store("tenant-7", description="new").data_dir == ""
    assert tenant.create_store("tenant-7b").info().config.data_dir == ""


def test_an_administrator_sees_the_paths(database: Any, server: Serving, token: str) -> None:
    operator = operations.add_token(database, "operator", stores=["*"], may=["admin"])
    with pyesdb.open(server.url(operator)) as db:
        found = db.get_store_config("tenant-7").data_dir
    assert found == database.get_store_config("tenant-7").data_dir != ""


def test_a_tenant_cannot_copy_a_store_into_itself(tenant: Any) -> None:
    tenant.create_store("tenant-7b")
    copy_events(tenant.store("tenant-7"), tenant.store("tenant-7b"))
    with pytest.raises(pyesdb.RequestError, match="into itself"):
        copy_events(tenant.store("tenant-7"), tenant.store("tenant-7"))


def damage(path: Path) -> None:
    raw = bytearray(path.read_bytes())
    for at in range(5000, len(raw), 4096):
        raw[at] ^= 1
    path.write_bytes(raw)


@pytest.mark.parametrize("how", ["damaged", "missing", "out of reach"])
def test_the_errors_of_a_failed_store_show_no_path(
    database: Any, tenant: Any, tmp_path: Path, how: str
) -> None:
    store = tenant.store("tenant-7")
    store.stats()
    follower = store.follow()
    next(follower)
    runtime = database._backend.node.runtime("tenant-7")
    assert runtime.files.close_if_idle()
    file = Path(database.get_store_config("tenant-7").data_dir, "store.db")
    if how == "damaged":
        damage(file)
    elif how == "missing":
        shutil.rmtree(file.parent)
    else:
        (file.parent / "key.json").write_text("{")
    for call in (
        lambda: store.read("s").to_list(),
        lambda: store.append("s", NewEvent("E")),
        lambda: list(follower),
        lambda: tenant.backup_store("tenant-7", tmp_path / "backup"),
        lambda: tenant.copy_store("tenant-7", "tenant-7b"),
    ):
        assert "tenant-7" in message(call) or "a file of the server" in message(call)
    with suppress(pyesdb.PyesdbError):
        found = tenant.store("tenant-7").verify()
        assert "the file of store 'tenant-7'" in repr(found.problems)
    info = tenant.list_stores()["tenant-7"]
    assert info.status == "failed"
    assert "the file of store 'tenant-7'" in info.reason


def test_failed_backups_and_restores_name_only_the_clients_file(
    tenant: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They name the file of the client."""
    with pyesdb.open(tmp_path / "own") as own:
        own.create_store("tenant-7x").append("s", NewEvent("E", b"x" * 50_000))
        own.backup_store("tenant-7x", tmp_path / "backup")
    whole = (tmp_path / "backup").read_bytes()
    short = Path("short")
    monkeypatch.chdir(tmp_path)
    short.write_bytes(whole[:9000] + whole[9001:])
    assert "short" in message(lambda: tenant.restore_backup(short))

    def full(_: Any, __: str, file: Path, *___: Any, **_options: bool) -> None:
        raise DiskFull(f"the disk is full at {file}: nothing was stored; free some space")

    monkeypatch.setattr(backup_transfers, "write_backup", full)
    assert "the disk is full at " in message(lambda: tenant.backup_store("tenant-7", "new"))


def test_the_audit_of_a_failed_creation_shows_no_path(database: Any, tenant: Any) -> None:
    node = database._backend.node
    reason = f"{node.layout.file('tenant-7c')}: no room"
    change = c.store_stream("tenant-7c"), -1, c.CREATE_FAILED, {"reason": reason}
    c.append_to_catalog(node.system, *change)
    (failed,) = [event for event in tenant.audit() if event.type == c.CREATE_FAILED]
    assert failed.json()["reason"] == "the file of store 'tenant-7c': no room"


def test_hiding_paths_keeps_the_rest_of_a_message(
    database: Any, server: Serving, token: str
) -> None:
    paths = server.app.service.shared.paths
    base = database._backend.node.layout.base
    with pyesdb.open(server.url(token)) as db:
        db.store("tenant-7").stats()
        ((_, seven),) = [(s, s.caller.client.identity) for s in server.sessions]
    for before, after in {
        f"the disk is full at {base}/stores/tenant-7/store.db-wal: nothing was stored": (
            "the disk is full at the file of store 'tenant-7': nothing was stored"
        ),
        f"{base}/stores/tenant-8/store.db is damaged": "a file of the server is damaged",
        f"[Errno 13] Permission denied: '{base}/locks'": (
            "[Errno 13] Permission denied: 'a file of the server'"
        ),
        f"{base}x is another one": f"{base}x is another one",
        "stream '/orders/1' is at version 2, not 1": "stream '/orders/1' is at version 2, not 1",
        f"Process 12 (python {base}/job.py (1)) holds the lock": "Process 12 holds the lock",
        f"run `{sys.executable} -m pip`": f"run `{Path(sys.executable).name} -m pip`",
    }.items():
        assert paths.text(before, seven) == after


def test_errors_hide_the_paths_of_key_files(
    database: Any, tenant: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = tmp_path / "data" / "secrets"
    source = KeySource.from_config({"key_file": str(keys / "{store}.key"), "required": True})
    monkeypatch.setattr(database._backend.node.keys, "_sources", (source,))
    create = lambda: tenant.create_store("tenant-7b")  # noqa: E731
    assert "there is no directory a file of the server" in message(create)
    keys.mkdir()
    assert "no key in a file of the server" in message(create)


def test_unauthenticated_clients_learn_no_path(
    database: Any,
    server: Serving,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """They are refused also when the tokens cannot be read."""
    base = database._backend.node.layout.base

    def unread() -> None:
        raise Unavailable(f"{base}/stores/$system/store.db cannot be opened: check the disk")

    monkeypatch.setattr(database._backend.node.catalog, "tokens", unread)
    for _ in range(2):
        told = message(lambda: pyesdb.open(server.url("x")))
        assert "a file of the server cannot be opened" in told
    logged = [text for text in caplog.messages if "A call of a client failed" in text]
    assert len(logged) == 1
    assert str(base) in logged[0]
    for door in ("metrics", "health/ready", "health/live", "other"):
        url = f"http://127.0.0.1:{server.port}/{door}"
        try:
            with urllib.request.urlopen(url, timeout=SOON_S) as found:
                body = found.read()
        except HTTPError as error:
            with error:
                body = error.read()
        assert os.fsencode(base) not in body


def test_a_follower_learns_no_path_when_its_store_ends(
    database: Any, tenant: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = tenant.store("tenant-7").follow()
    for _ in range(100):
        next(follower)
    assert follower.get(0) is None
    base = database._backend.node.layout.base
    store = database._backend.find("tenant-7", None, None)
    gone = pyesdb.StoreFailed(f"store 'tenant-7': {base}/stores/tenant-7/store.db is missing")
    monkeypatch.setattr(type(store), "end_error", property(lambda _: gone))
    store.changes.notify_all()
    assert "the file of store 'tenant-7' is missing" in message(lambda: follower.get(SOON_S))
