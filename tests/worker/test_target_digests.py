"""The digest of a read model depends on its location, and on nothing else."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from pyesdb.worker.projections.target_digests import to_digest
from tests.support.programs import library

ADDRESS = "postgresql://app:secret@db/shop"


@pytest.fixture(autouse=True)
def _no_libpq_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "PGSERVICE", "PGHOST", "PGPORT", "PGDATABASE", "PGUSER", "PGOPTIONS":
        monkeypatch.delenv(name, raising=False)


@pytest.mark.slow
def test_a_database_has_one_digest_with_any_credentials_and_driver(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pool, engine = library("psycopg_pool").ConnectionPool, library("sqlalchemy").create_engine
    async_engine = library("sqlalchemy.ext.asyncio").create_async_engine
    targets = [
        ADDRESS,
        "postgres://other:rotated@db:5432/shop?sslmode=require&application_name=pod-7",
        "postgresql:///shop?host=db&password=rotated",
        pool("host=db password=secret", kwargs={"dbname": "shop"}, open=False),
        pool(ADDRESS, open=False),
        engine("postgresql+psycopg://app:secret@db:5432/shop"),
        async_engine("postgresql+psycopg://app:secret@db/shop"),
    ]
    digests = {to_digest(target) for target in targets}
    monkeypatch.setenv("PGHOST", "db")
    digests.add(to_digest("postgresql:///shop"))
    assert [digest.hex() for digest in digests] == ["2e9621ddb3e5437c"]  # later releases must agree


def test_other_databases_and_schemas_have_other_digests() -> None:
    library("psycopg")
    others = ["db/other", "other/shop", "db:5433/shop", "db/shop?options=-csearch_path%3Db", "a@db"]
    targets = [ADDRESS, "postgresql://b@db", *(f"postgresql://{other}" for other in others)]
    assert len({to_digest(target) for target in targets} - {b""}) == len(targets)


def test_a_file_has_one_digest_under_all_its_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    engine = library("sqlalchemy").create_engine("sqlite:///read.db")
    digests = {to_digest(target) for target in ("read.db", tmp_path / "read.db", engine)}
    assert len(digests) == 1
    assert digests.isdisjoint({b"", to_digest("other.db")})
    assert not (tmp_path / "read.db").exists()


def test_a_target_without_a_known_location_has_no_digest() -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        assert {to_digest(target) for target in (connection, None, "postgresql://%zz")} == {b""}
