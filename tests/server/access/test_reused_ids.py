"""The tenants that have had one store id cannot reach each other's events."""

from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.operations.bucket_restore import plan_store
from tests.support.server.http import http_client
from tests.support.server.tools import serving
from tests.support.shipping import Site, site, texts_in

__all__ = ["site"]

Step = Callable[[pyesdb.Database], object]
REMOVALS: dict[str, Step] = {
    "trashed": lambda db: db.remove_store("acme"),
    "purged": lambda db: db.remove_store("acme", purge=True),
    "renamed": lambda db: (db.remove_store("acme"), db.recover_store("acme", as_="left")),
}


def add_token(db: pyesdb.Database, name: str, *stores: str, **options: Any) -> str:
    return operations.add_token(db, name, stores=stores, may=["manage"], **options)


@pytest.fixture
def local(tmp_path: Path) -> Iterator[pyesdb.Database]:
    """A database whose store `acme` has the token `former`."""
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("acme")
        add_token(db, "former", "acme", "other")
        yield db


@pytest.mark.parametrize("remove", REMOVALS)
@pytest.mark.parametrize("revoke", [operations.remove_token, operations.rotate_token])
def test_an_id_is_not_used_again_while_its_former_token_is_valid(
    local: pyesdb.Database, remove: str, revoke: Any
) -> None:
    REMOVALS[remove](local)
    for exist_ok in False, True:
        with pytest.raises(pyesdb.ConflictError, match=r"still valid \(former\)"):
            local.create_store("acme", exist_ok=exist_ok)
    assert "acme" not in local.list_stores()
    revoke(local, "former")
    local.create_store("acme")


def test_patterns_and_later_or_expired_tokens_do_not_hold_an_id(site: Site) -> None:
    add_token(site.db, "early", "unused")
    site.db.create_store("unused")
    site.db.create_store("acme")
    add_token(site.db, "service", "acm?", "a*", "*", "acme-2")
    add_token(site.db, "expiring", "acme", expires=60)
    site.db.remove_store("acme")
    add_token(site.db, "successor", "acme")
    with pytest.raises(pyesdb.ConflictError, match=r"\(expiring\)"):
        site.db.create_store("acme")
    site.clock.move(seconds=61)
    site.db.create_store("acme")


def test_a_tenant_returns_with_its_token(local: pyesdb.Database, tmp_path: Path) -> None:
    local.backup_store("acme", file := tmp_path / "backup")
    local.copy_store("acme", "repaired")
    steps: list[Step] = [
        lambda db: db.recover_store("acme"),
        lambda db: db.restore_backup(file),
        lambda db: db.copy_store("repaired", "acme"),
    ]
    for bring_back in steps:
        local.remove_store("acme")
        bring_back(local)
        assert local.create_store("acme", exist_ok=True).info().status == "running"


ARRIVALS: dict[str, Callable[[pyesdb.Database, Path], object]] = {
    "copy": lambda db, _: db.copy_store("globex", "acme"),
    "selection": lambda db, _: db.copy_store("globex", "acme", select=select.stream("s")),
    "restore": lambda db, file: db.restore_backup(file, as_="acme"),
    "recovery": lambda db, _: (db.remove_store("globex"), db.recover_store("globex", as_="acme")),
}


@pytest.mark.parametrize("remove", REMOVALS)
@pytest.mark.parametrize("arrive", ARRIVALS)
def test_another_tenant_does_not_get_an_id_whose_former_token_is_valid(
    local: pyesdb.Database, tmp_path: Path, remove: str, arrive: str
) -> None:
    local.create_store("globex").append("s", NewEvent("E", b"secret"))
    local.backup_store("globex", file := tmp_path / "backup")
    REMOVALS[remove](local)
    with pytest.raises(pyesdb.ConflictError, match=r"still valid \(former\)"):
        ARRIVALS[arrive](local, file)
    assert "acme" not in local.list_stores()
    if arrive == "recovery":
        local.recover_store("globex")
    operations.rotate_token(local, "former")
    ARRIVALS[arrive](local, file)
    assert texts_in(local.store("acme")) == ["secret"]


def test_a_common_template_does_not_make_a_copy_the_same_tenant(local: pyesdb.Database) -> None:
    local.create_store("template").append("s", NewEvent("E", b"seed"))
    for store_id in "other", "globex":
        local.copy_store("template", store_id)
    local.remove_store("other")
    for source in "template", "globex":
        with pytest.raises(pyesdb.ConflictError, match="still valid"):
            local.copy_store(source, "other")


def test_a_tenant_returns_from_a_selection_or_from_another_id(
    local: pyesdb.Database, tmp_path: Path
) -> None:
    local.store("acme").append("s", NewEvent("E", b"own"))
    local.copy_store("acme", "selected", select=select.stream("s"))
    local.backup_store("selected", file := tmp_path / "backup")
    REMOVALS["renamed"](local)
    steps: list[Step] = [
        lambda db: (db.remove_store("left"), db.recover_store("left", as_="acme")),
        lambda db: db.copy_store("selected", "acme"),
        lambda db: db.copy_store("selected", "acme", select=select.stream("s")),
        lambda db: db.restore_backup(file, as_="acme"),
    ]
    for bring_back in steps:
        bring_back(local)
        assert texts_in(local.store("acme")) == ["own"]
        local.remove_store("acme")


@pytest.mark.slow
@pytest.mark.parametrize("remove", REMOVALS)
def test_a_former_token_holds_its_id_after_each_lost_disk(
    site: Site, tmp_path: Path, remove: str
) -> None:
    add_token(site.db, "former", "acme")
    site.write("globex", "secret")
    site.write("acme", "former")
    site.db.backup_store("globex", file := tmp_path / "backup")
    REMOVALS[remove](site.db)
    site.shipper.ship()
    for disk in "second", "third":
        site.clock.move(seconds=10)
        with pyesdb.open(tmp_path / disk, durability="os") as db:
            operations.restore_if_empty(db, site.url)
            with pytest.raises(pyesdb.ConflictError, match=r"still valid \(former\)"):
                db.create_store("acme")
            with pytest.raises(pyesdb.ConflictError, match="still valid"):
                db.restore_backup(file, as_="acme", replace=True)
            operations.ship(db, site.url)
    with pyesdb.open(tmp_path / "third", durability="os") as db:
        operations.rotate_token(db, "former")
        db.create_store("acme")


@pytest.mark.slow
def test_after_a_lost_disk_a_tenant_returns_and_later_tokens_hold_no_id(
    site: Site, tmp_path: Path
) -> None:
    add_token(site.db, "former", "acme", "unused")
    site.write("globex", "former")
    at = site.write("acme", "own")
    site.clock.move(seconds=10)
    for store_id in "acme", "globex":
        site.db.remove_store(store_id)
    add_token(site.db, "successor", "globex")
    site.shipper.ship()
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        operations.restore_if_empty(db, site.url)
        for store_id in "unused", "globex":
            db.create_store(store_id)
        operations.restore_store(db, "acme", at=at, url=site.url)
        assert texts_in(db.store("acme")) == ["own"]
    with pyesdb.open(tmp_path / "earlier", durability="os") as db:
        admin = operations.add_token(db, "ops", stores=["*"], may=["admin"])
        with serving(db) as server, pyesdb.open(server.url(admin)) as client:
            report = operations.restore_database(client, site.url, at=at)
        assert not report.errors
        assert [token.name for token in report.catalog.tokens] == ["former", "successor"]


@pytest.mark.slow
def test_only_an_administrator_learns_the_name_of_the_former_token(local: pyesdb.Database) -> None:
    local.remove_store("acme")
    admin = operations.add_token(local, "ops", stores=["*"], may=["admin"])
    with serving(local) as server:
        for token, is_named in (add_token(local, "signup", "*"), False), (admin, True):
            with http_client(server.port, token) as client:
                response = client.put("/stores/acme")
            assert (response.status_code, "former" in response.text) == (409, is_named)


@pytest.mark.slow
def test_a_program_that_creates_its_store_again_is_told_to_use_a_pattern(
    local: pyesdb.Database,
) -> None:
    def begin_test(token: str) -> None:
        with pyesdb.open(server.url(token)) as db:
            db.create_store("ci", exist_ok=True)
            db.remove_store("ci", purge=True)

    with serving(local) as server:
        begin_test(token := add_token(local, "tests", "ci"))
        with pytest.raises(pyesdb.ConflictError, match=r"rotate that token.*errors\.md"):
            begin_test(token)
        operations.remove_token(local, "tests")
        token = add_token(local, "tests", "ci*")
        for _ in range(2):
            begin_test(token)


def list_reaches(at: datetime) -> list[Step]:
    """The calls that reach the store that `acme` was at a time, and that is now in the trash."""
    return [
        lambda db: plan_store(db, "acme", at=at, as_="acme-a", url=None, database=None),
        lambda db: operations.restore_store(db, "acme", at=at, as_="acme-a"),
        lambda db: db.recover_store("acme", as_="acme-b"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_from_template", [False, True])
def test_only_an_administrator_brings_back_the_former_tenant(
    site: Site, is_from_template: bool
) -> None:
    def sign_up(text: str) -> datetime:
        if is_from_template:
            site.db.copy_store("template", "acme")
        return site.write("acme", text)

    site.db.create_store("template")
    at = sign_up("former")
    site.clock.move(seconds=10)
    site.db.remove_store("acme")
    sign_up("new")
    admin = operations.add_token(site.db, "ops", stores=["*"], may=["admin"])
    with serving(site.db) as server:
        with pyesdb.open(server.url(add_token(site.db, "new", "acme*"))) as db:
            for reach in list_reaches(at):
                with pytest.raises(pyesdb.AccessDenied, match="was used again"):
                    reach(db)
            db.remove_store("acme")
            db.recover_store("acme", as_="acme-moved")  # the former store is now the newest
            with pytest.raises(pyesdb.AccessDenied, match="was used again"):
                db.recover_store("acme")
        with pyesdb.open(server.url(admin)) as db:
            for reach in list_reaches(at):
                reach(db)
    assert [texts_in(site.db.store(id_)) for id_ in ("acme-a", "acme-b")] == [["former"]] * 2


@pytest.mark.slow
def test_a_tenant_reaches_the_stores_that_its_set_backs_have_replaced(site: Site) -> None:
    first = site.write("acme", "first")
    site.write("acme", "undone")
    token = add_token(site.db, "own", "acme*")
    with serving(site.db) as server, pyesdb.open(server.url(token)) as db:
        operations.restore_store(db, "acme", at=first, replace=True)
        at = site.write("acme", "second")
        site.clock.move(seconds=10)
        operations.restore_store(db, "acme", at=first, replace=True)
        for reach in list_reaches(at):
            reach(db)
    assert texts_in(site.db.store("acme-a")) == texts_in(site.db.store("acme-b"))
    assert texts_in(site.db.store("acme-a")) == ["first", "second"]
