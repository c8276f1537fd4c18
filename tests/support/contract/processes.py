"""A kind of target: `pyesdb serve --processes 3`, and clients in this process."""

import tempfile
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any, ClassVar
from zlib import crc32

import pyesdb
from tests.support.contract.remote import RemoteFace
from tests.support.server.forked import ForkedServer, StartFailed

PROCESSES = 3
_store_ids = (f"store-{number}" for number in count())


def new_store_id(owner: int) -> str:
    return next(name for name in _store_ids if crc32(name.encode()) % PROCESSES == owner)


class Serving:
    """The server of a directory, and its clients. `query` is the end of their address."""

    def __init__(self, target: Any, options: dict[str, Any], query: str = "") -> None:
        options.pop("exclusive", None)  # a server shares its directory
        with ExitStack() as stack:
            if target == ":memory:":  # processes can share only a directory
                target = stack.enter_context(tempfile.TemporaryDirectory())
            try:
                self.server = ForkedServer(
                    Path(target).absolute(), options, f"--processes={PROCESSES}"
                )
            except StartFailed:
                pyesdb.open(target, **options).close()  # raises what the server has printed
                raise
            stack.callback(self.server.close)
            self.close = stack.pop_all().close
        self.url = self.server.url + query
        self.clients: list[Any] = []


class ProcessesFace(RemoteFace):
    """Its clients connect to each process. Process 1 owns the default store."""

    serving: ClassVar[dict[Path, Any]] = {}
    own_store_id = "tenant"
    """Process 2 owns this store. Process 0 would own "created"."""
    query = ""

    def serve(self, target: Any, options: dict[str, Any]) -> Any:
        return Serving(target, options, self.query)


class ForwardedFace(ProcessesFace):
    """Its clients connect only to process 0, which forwards their calls."""

    serving: ClassVar[dict[Path, Any]] = {}
    query = "?spread=off"
