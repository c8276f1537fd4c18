"""A server with KurrentDB's protocol in the test's process, which patches can reach."""

from collections.abc import Iterator
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.server import running
from pyesdb.server.app import app
from pyesdb.server.listening import listen
from tests.support.kurrent.server import official
from tests.support.programs import library


@pytest.fixture
def kurrent(database: Any) -> Iterator[Any]:
    """A server with KurrentDB's protocol, as `RawClient` needs it."""
    official()
    application, listener = app(database, open_to_all=True), listen("127.0.0.1", 0)
    service = library("pyesdb.server.kurrent.service").KurrentService(application.handles)
    config = running.build_uvicorn_config(application, listener)
    server = running._Uvicorn(config, application, lambda: None, None, service)
    thread = Thread(target=server.run, args=[[listener]], daemon=True)
    thread.start()
    yield SimpleNamespace(
        app=application, port=listener.getsockname()[1], certificate=None, token=""
    )
    server.should_exit = True
    thread.join()
    application.close()
