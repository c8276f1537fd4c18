"""A server in this process, whose clients need tokens. With `--processes`, it is process 0."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import uvicorn

from pyesdb.embedded.database import node_of
from pyesdb.server.app import App
from pyesdb.server.calls.shared import ServiceOptions
from pyesdb.server.listening import Listener, listen
from pyesdb.server.running import build_uvicorn_config
from tests.support.options import chosen


class Serving:
    """A server for an open database, on a thread."""

    def __init__(
        self,
        database: Any,
        options: ServiceOptions | None = None,
        tls: tuple[Path, Path] | None = None,
        **access: Any,
    ) -> None:
        self._database = database
        self._options = options or ServiceOptions(access, access.pop("authenticate", None))
        self._tls = tls
        self._start(listen("127.0.0.1", 0))

    def _start(self, listener: Listener) -> None:
        database, options, tls = self._database, self._options, self._tls
        self._stack, group = ExitStack(), None
        is_node = options.overview is not None or node_of(database).replication is not None
        if chosen.processes > 1 and not is_node:
            # the package of a release may lack what this module imports
            from tests.support.server.siblings import forked_siblings

            siblings = forked_siblings(chosen.processes, database, options)
            group, options = self._stack.enter_context(siblings)
        self.listener = listener
        self.port = listener.getsockname()[1]
        self.app = App(database, options)
        self._stack.callback(self.app.close)
        listeners = [listener]
        if group is not None:
            self._stack.enter_context(group.running(listener, {}, node_of(database)))
            listeners.append(group.sibling_listener)
        config = build_uvicorn_config(self.app, listener)
        config.timeout_graceful_shutdown = 1
        if tls is not None:
            config.ssl_certfile, config.ssl_keyfile = tls
            config.load()  # before the thread starts, because a test may replace the files next
        self._server = uvicorn.Server(config)
        run = partial(self._server.run, listeners)
        self._thread = threading.Thread(target=run, name="test-server", daemon=True)
        self._thread.start()

    @property
    def sessions(self) -> list[Any]:
        return [caller.observer for caller in list(self.app.service.callers)]

    def url(self, token: str = "", store: str = "") -> str:
        return f"pyesdb://{token}{'@' if token else ''}127.0.0.1:{self.port}/{store}"

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the server, and start a new one after the block. No other process gets the port."""
        kept = socket.fromfd(self.listener.fileno(), socket.AF_INET, socket.SOCK_STREAM)
        with kept:
            self.close()
            yield
            self._start(Listener(socket.AF_INET, kept.detach()))

    def close(self) -> None:
        self._server.should_exit = True
        self._thread.join()
        self._stack.close()


@contextmanager
def serving(database: Any, **access: Any) -> Iterator[Serving]:
    server = Serving(database, **access)
    try:
        yield server
    finally:
        server.close()


def events(database: Any, kind: str) -> list[Any]:
    """The events of a type in the audit."""
    return [event for event in database.audit() if event.type == kind]
