"""`pyesdb work --rebuild` while PostgreSQL is down."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import sqlalchemy

import pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here


def unreachable(_tx: object, _argument: object) -> None:
    pytest.fail("The rebuild has connected.")


@pytest.mark.parametrize("has_engine", [False, True])
def test_an_outage_is_reported_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_engine: bool
) -> None:
    address = f":///shop?host={tmp_path}"  # the directory has no socket
    engine = sqlalchemy.create_engine("postgresql+psycopg" + address)
    projection = Projection("counts")
    projection.on("Counted")(unreachable)
    projection.owns("counts", store="store")
    with pyesdb.open(":memory:") as db:
        db.create_store("shop")
        worker = Worker(db, prefix="shop")
        worker.projection(projection, into=engine if has_engine else "postgresql" + address)
        monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
        answer = run_here("work", "shop:worker", "--rebuild", "counts")
    (line,) = answer.err.splitlines()
    assert answer.code == 1
    assert "The read model failed" in line
    assert "'shop'" in line
