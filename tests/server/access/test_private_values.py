"""A tenant learns nothing of other tenants or of the server, however errors are worded."""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import apsw
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.node import locking, reconcile
from pyesdb.engine.node.lifecycle import listing
from pyesdb.engine.sqlite.errors import translate
from pyesdb.engine.store.writing import group_commit
from pyesdb.model.error_text import to_message
from pyesdb.server.access.paths import PathRedactor
from pyesdb.server.access.rights import Identity
from pyesdb.wire import messages
from tests.support.server.tools import Serving

pytestmark = pytest.mark.slow

MINE, OTHER = "tenant-7", "tenant-8"
HELD_LOCK: Any = SimpleNamespace(holder=lambda: 12)
Check = Callable[[Callable[[Any], object]], None]


@pytest.fixture(autouse=True)
def reworded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace every word of every error. Only ids, numbers and paths remain."""
    create = pyesdb.PyesdbError.__init__

    def create_reworded(error: Any, message: str = "", **fields: Any) -> None:
        text = to_message(message).map(lambda part: re.sub(r"(?<!\S)[^\s\d/]+(?!\S)", "~", part))
        create(error, text, **fields)

    monkeypatch.setattr(pyesdb.PyesdbError, "__init__", create_reworded)
    for module in (locking, group_commit):
        monkeypatch.setattr(module, "describe_command", lambda _: f"python3 export --store {OTHER}")


@pytest.fixture
def clients(database: Any, server: Serving) -> Iterator[tuple[Any, Any]]:
    database.create_store(MINE)
    tenant = operations.add_token(database, "tenant", stores=[f"{MINE}*"], may=["manage"])
    admin = operations.add_token(database, "admin", stores=["*"], may=["admin"])
    with pyesdb.open(server.url(tenant)) as first, pyesdb.open(server.url(admin)) as second:
        yield first, second


@pytest.fixture
def check_hidden(clients: tuple[Any, Any], monkeypatch: pytest.MonkeyPatch) -> Check:
    """Check that the bytes that answer a call name the other tenant to the administrator only."""
    frames: list[bytes] = []
    decode = messages.from_server
    monkeypatch.setattr(
        messages, "from_server", lambda data: frames.append(bytes(data)) or decode(data)
    )

    def check(call: Callable[[Any], object]) -> None:
        for db, may_know in zip(clients, (False, True), strict=True):
            frames.clear()
            with suppress(pyesdb.PyesdbError):
                call(db)
            assert b"~ ~" in b"".join(frames)
            assert (OTHER.encode() in b"".join(frames)) == may_know

    return check


def raising(error: BaseException) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise error

    return fail


def test_the_new_id_of_a_recovered_store_is_hidden_from_other_tenants(
    database: Any, clients: Any, check_hidden: Check
) -> None:
    handles = {db: db.store(MINE) for db in clients}
    for store in handles.values():
        store.stats()
    database.remove_store(MINE)
    database.recover_store(MINE, as_=OTHER)
    check_hidden(lambda db: handles[db].stats())
    check_hidden(lambda db: db.get_store_status(MINE))
    check_hidden(lambda db: db.copy_store(MINE, f"{MINE}b"))
    check_hidden(lambda db: db.remove_store(MINE))


def test_a_tenant_learns_a_new_id_that_it_may_access(clients: Any) -> None:
    tenant, _ = clients
    tenant.remove_store(MINE)
    tenant.recover_store(MINE, as_=f"{MINE}b")
    with pytest.raises(pyesdb.StoreNotFound, match=f"{MINE}b"):
        tenant.get_store_status(MINE)


def test_files_and_command_lines_are_hidden_from_tenants(
    database: Any, check_hidden: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = database._backend.node
    queue = node.runtime(MINE).queue
    with monkeypatch.context() as patch:
        patch.setattr(type(queue._lock), "holder", lambda _: 12)
        late = queue.deadline_exceeded()
    quoting = pyesdb.StoreFailed(f"it has failed: {late}")
    quoting.__context__ = late
    damaged = translate(apsw.CorruptError(), node.layout.file(OTHER))
    for error in (late, quoting, damaged, locking._timeout_error(HELD_LOCK)):
        monkeypatch.setattr(listing, "get_record", raising(error))
        check_hidden(lambda db: db.get_store_status(MINE))


def test_the_recorded_reason_of_a_failed_creation_is_hidden_from_tenants(
    database: Any, check_hidden: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "reconcile", raising(locking._timeout_error(HELD_LOCK)))
        with pytest.raises(pyesdb.Unavailable):
            database.create_store(f"{MINE}b")
    check_hidden(lambda db: db.get_store_status(f"{MINE}b"))
    check_hidden(lambda db: list(db.audit()))


@pytest.mark.parametrize("folder", ["data 2 (copy)", "v2 (old)/data", "data (copy)"])
def test_a_directory_whose_name_looks_like_a_process_is_hidden(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(tmp_path / folder) as db:
        node = cast("Any", db)._backend.node
        reason = f"{node.layout.file(OTHER)} ~ 12 (export {OTHER}) ~"
        failure = pyesdb.Unavailable("")
        failure.args = (reason,)
        monkeypatch.setattr(reconcile, "reconcile", raising(failure))
        with pytest.raises(pyesdb.Unavailable):
            db.create_store(MINE)
        monkeypatch.undo()
        with pytest.raises(pyesdb.StoreNotFound) as caught:
            db.get_store_status(MINE)
        paths, tenant = PathRedactor(node), Identity("tenant", (MINE,), frozenset(["read"]))
        assert paths.text(reason, tenant) == "a file of the server ~ 12 ~"
        assert str(paths.error(caught.value, tenant)).endswith(": a file of the server ~ 12 ~")
