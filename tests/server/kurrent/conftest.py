from collections.abc import Iterator
from typing import Any

import pytest

import pyesdb
from tests.support.kurrent.server import KurrentServer, kurrent_server, new_store


@pytest.fixture(scope="session")
def open_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KurrentServer]:
    """A server without TLS and tokens, for all tests."""
    with kurrent_server(tmp_path_factory.mktemp("kurrent")) as server:
        yield server


@pytest.fixture(scope="session")
def tls_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KurrentServer]:
    """A server with TLS and tokens, for all tests."""
    with kurrent_server(tmp_path_factory.mktemp("kurrent-tls"), tls=True) as server:
        yield server


@pytest.fixture
def native(open_server: KurrentServer) -> Iterator[pyesdb.Store]:
    """A new store of `open_server`, through the native protocol."""
    with open_server.open() as db:
        yield new_store(db)


@pytest.fixture
def client(open_server: KurrentServer, native: pyesdb.Store) -> Iterator[Any]:
    """The official Python client for the store `native`."""
    with open_server.client(native.id) as found:
        yield found
