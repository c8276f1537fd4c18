"""Access tokens: who gets in, and who does not any more."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model.access import new_secret
from pyesdb.server.access.tokens import Authenticator
from tests.support.server.tools import Serving, events, serving


def add(database: Any, name: str = "billing", stores: Any = ("*",), may: Any = ("read",)) -> str:
    return operations.add_token(database, name, stores=stores, may=may)


def test_a_valid_token_is_accepted(database: Any, server: Serving) -> None:
    with pyesdb.open(server.url(add(database))) as db:
        assert list(db.list_stores()) == ["default"]


@pytest.mark.parametrize("token", ["", "pyesdb_wrong", "%20", "\u00e4"])
def test_a_client_without_a_valid_token_is_refused(
    database: Any, server: Serving, token: str
) -> None:
    add(database)
    with pytest.raises(pyesdb.Unauthenticated, match="token"):
        pyesdb.open(server.url(token))


def test_only_the_digest_is_stored(database: Any, tmp_path: Path) -> None:
    token = add(database)
    database.close()
    files = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    part = token[10:20].encode()
    assert any(b"TokenAdded" in content for content in files)
    assert not any(part in content or part.hex().encode() in content for content in files)


def test_a_removed_token_ends_its_connections(database: Any, server: Serving) -> None:
    token, other = add(database), add(database, "other")
    with pyesdb.open(server.url(token)) as db, pyesdb.open(server.url(other)) as untouched:
        store = db.store()
        assert store.stats().events == 0
        follower = store.follow()
        operations.remove_token(database, "billing")
        with pytest.raises(pyesdb.Unauthenticated, match="removed"):
            follower.get(60)
        with pytest.raises(pyesdb.Unauthenticated, match="removed"):
            db.list_stores()
        with pytest.raises(pyesdb.Unauthenticated):
            pyesdb.open(server.url(token))
        assert untouched.store().stats().events == 0


@pytest.mark.slow
def test_a_token_removed_by_another_process_ends_its_connections(
    database: Any, server: Serving, tmp_path: Path
) -> None:
    token = add(database)
    with pyesdb.open(server.url(token)) as db:
        follower = db.store().follow()
        data = str(tmp_path / "data")
        command = [sys.executable, "-m", "pyesdb.cli", "access", "remove", "billing"]
        subprocess.run([*command, "--data", data], check=True)
        with pytest.raises(pyesdb.Unauthenticated, match="removed"):
            next(follower)


def test_a_rotated_token_replaces_the_old_one(database: Any, server: Serving) -> None:
    old = add(database)
    with pyesdb.open(server.url(old)) as db:
        new = operations.rotate_token(database, "billing")
        with pytest.raises(pyesdb.Unauthenticated, match="removed or replaced"):
            next(db.store().follow())
    with pytest.raises(pyesdb.Unauthenticated):
        pyesdb.open(server.url(old))
    with pyesdb.open(server.url(new)) as db:
        assert list(db.list_stores()) == ["default"]


def test_an_administrator_adds_tokens_remotely(database: Any, server: Serving) -> None:
    with pyesdb.open(server.url(add(database, "ops", may=["admin"]))) as db:
        token = add(db, "billing", ["default"], ["write"])
        assert [found.name for found in operations.tokens(db)] == ["billing", "ops"]
    with pyesdb.open(server.url(token)) as db:
        db.store().append("s", NewEvent("E"))


def test_changes_of_tokens_are_in_the_audit(database: Any, server: Serving) -> None:
    with pyesdb.open(server.url(add(database, "ops", may=["admin"]))) as db:
        add(db, "billing")
        operations.remove_token(db, "billing")
    added, removed = events(database, "TokenAdded")[-1], events(database, "TokenRemoved")[-1]
    for event in (added, removed):
        assert event.stream == "$token-billing"
        assert event.metadata["actor"]["user"] == "ops"
        assert event.metadata["actor"]["host"] == "127.0.0.1"
    assert removed.metadata["server"]["pid"]


def test_token_names_are_unique(database: Any) -> None:
    add(database)
    with pytest.raises(pyesdb.ConflictError, match="rotate it"):
        add(database)
    operations.remove_token(database, "billing")
    with pytest.raises(pyesdb.NotFound):
        operations.remove_token(database, "billing")
    with pytest.raises(pyesdb.NotFound):
        operations.rotate_token(database, "billing")
    assert operations.tokens(database) == []
    add(database)


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": "Billing"},
        {"name": "x" * 64},
        {"name": "local"},
        {"stores": "tenant-*"},
        {"stores": []},
        {"stores": ["$system"]},
        {"stores": ["a/b"]},
        {"may": "read"},
        {"may": []},
        {"may": ["reed"]},
        {"may": ["admin"], "stores": ["tenant-*"]},
        {"calls_per_second": 0},
    ],
)
def test_wrong_grants_are_refused(database: Any, wrong: dict[str, Any]) -> None:
    given = {"name": "billing", "stores": ["*"], "may": ["read"]} | wrong
    with pytest.raises(pyesdb.RequestError):
        operations.add_token(database, given.pop("name"), **given)
    assert operations.tokens(database) == []


def test_the_local_token_is_found_and_ends_with_the_server(database: Any, tmp_path: Path) -> None:
    from pyesdb.wire.local import find_local_token, local_token

    with serving(database) as strict, pytest.raises(pyesdb.Unauthenticated):
        pyesdb.open(strict.url())
    listener_port = strict.port
    with local_token("127.0.0.1", listener_port) as secret:
        (path,) = (tmp_path / "state").rglob("*.token")
        assert path.stat().st_mode & 0o777 == 0o600
        assert find_local_token("localhost", listener_port) == ("127.0.0.1", secret)
        assert find_local_token("127.0.0.1", listener_port + 1)[1] == ""
        assert secret not in repr(secret)
    assert find_local_token("127.0.0.1", listener_port)[1] == ""


def test_a_local_token_file_of_a_killed_server_is_ignored(database: Any, tmp_path: Path) -> None:
    def leave(port: int) -> None:
        path = tmp_path / "state" / "pyesdb" / f"127.0.0.1-{port}.token"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("pyesdb_of_a_killed_server")

    with serving(database) as strict:
        leave(strict.port)
        with pytest.raises(pyesdb.Unauthenticated, match="A token is needed"):
            pyesdb.open(strict.url())
    with serving(database, open_to_all=True) as server:
        leave(server.port)
        with pyesdb.open(server.url()) as db:
            assert list(db.list_stores()) == ["default"]


def test_a_server_is_open_until_the_first_token_is_added(database: Any) -> None:
    with serving(database, open_to_all=True) as server:
        with pyesdb.open(server.url()) as db:
            db.create_store("a")
            add(database)
            with pytest.raises(pyesdb.Unauthenticated):
                next(db.store().follow())
        operations.remove_token(database, "billing")
        with pytest.raises(pyesdb.Unauthenticated):
            pyesdb.open(server.url())


def test_a_token_without_a_host_is_not_looked_up_as_a_name() -> None:
    secret = new_secret()
    with pytest.raises(pyesdb.InvalidTarget, match="host is missing") as refused:
        pyesdb.open(f"pyesdb://{secret}/shop")
    assert secret not in str(refused.value)


def test_the_secret_of_a_cluster_can_create_the_first_token(database: Any) -> None:
    secret = "the secret of a cluster"
    with serving(database, cluster=secret) as server:
        with pytest.raises(pyesdb.Unauthenticated):
            pyesdb.open(server.url())
        with pyesdb.open(server.url(secret)) as db:
            token = operations.add_token(db, "billing", stores=["*"], may=["read"])
            assert db.store().stats().events == 0
        pyesdb.open(server.url(token)).close()
    (added,) = events(database, "TokenAdded")
    assert added.metadata["actor"]["user"] == "cluster-secret"


@pytest.mark.parametrize(
    ("scheme", "host", "in_clear", "accepted"),
    [
        ("ws", "127.0.0.1", False, True),
        ("wss", "192.0.2.7", False, True),
        ("ws", "192.0.2.7", False, False),
        ("ws", "192.0.2.7", True, True),
        ("ws", "", False, False),
    ],
)
def test_the_cluster_secret_is_refused_over_an_unprotected_connection(
    database: Any, scheme: str, host: str, in_clear: bool, accepted: bool
) -> None:
    tokens = Authenticator(database._backend.node, cluster="secret", cluster_in_clear=in_clear)
    headers = [(b"host", b"192.0.2.1"), (b"authorization", b"Bearer secret")]
    asked = tokens.identify({"scheme": scheme, "client": (host, 1), "headers": headers})
    if accepted:
        assert asyncio.run(asked).may("admin", "$system")
    else:
        with pytest.raises(pyesdb.AccessDenied, match="configure a new secret on all nodes"):
            asyncio.run(asked)
    tokens.close()
