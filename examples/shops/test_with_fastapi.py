"""A test of with_fastapi.py. It needs a `postgresql://` address in TEST_POSTGRES_URL."""

import os
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from fastapi.testclient import TestClient
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from with_fastapi import Base, app, sessions


@pytest.fixture
def read_model() -> Iterator[str]:
    url = os.environ.get("TEST_POSTGRES_URL") or pytest.skip("TEST_POSTGRES_URL is not set")
    schema = f"test_{uuid4().hex}"
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE SCHEMA {schema}")
        yield f"{url}{'&' if '?' in url else '?'}options=-csearch_path%3D{schema}"
        connection.execute(f"DROP SCHEMA {schema} CASCADE")


@pytest.fixture
def client(
    read_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[TestClient]:
    monkeypatch.delenv("PYESDB_URL", raising=False)
    monkeypatch.setenv("PYESDB_DATA_DIR", str(tmp_path))
    url = read_model.replace("postgresql:", "postgresql+psycopg:")
    Base.metadata.create_all(create_engine(url, poolclass=NullPool))
    sessions.configure(bind=create_async_engine(url, poolclass=NullPool))
    with TestClient(app) as client:  # `with` runs the lifespan
        yield client


@pytest.mark.parametrize("total", [30, 12])
def test_a_repeated_order_counts_once(client: TestClient, total: int) -> None:
    client.post("/acme")
    key = {"Idempotency-Key": str(uuid4())}
    for _ in range(2):
        placed = client.post("/acme/orders/1", json={"total": total}, headers=key)
    totals = client.get("/acme/totals", params={"position": placed.json()["position"]})
    assert totals.json() == {"orders": 1, "amount": total}
