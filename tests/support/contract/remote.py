"""A kind of target: a server in this process, and clients that connect to it over loopback."""

import os
from pathlib import Path
from typing import Any, ClassVar

import pyesdb
from pyesdb.server.access.rights import Identity
from tests.support.contract.faces import AsyncFace, Driven, SyncFace
from tests.support.server import tools


class Closing(Driven):
    """An asynchronous client whose block ends with `close`, as that of a synchronous one."""

    def __exit__(self, *raised: object) -> None:
        self.close()


class Serving:
    """The server of a directory, which closes it at the end, and its clients."""

    def __init__(self, database: Any) -> None:
        self.database = database
        self.server = tools.Serving(database, authenticate=lambda _: Identity("test"))
        self.url = self.server.url()
        self.clients: list[Any] = []

    @property
    def application(self) -> Any:
        return self.server.app

    def close(self) -> None:
        self.server.close()
        self.database.close()


class RemoteFace:
    """Opens a directory through a server, which the first client starts and the last one ends.

    What only a directory has is an option of the server.
    """

    remote = True
    serving: ClassVar[dict[Path, Any]] = {}
    """What serves each directory now."""

    def __init__(self, face: SyncFace | AsyncFace) -> None:
        self._face = face
        self.name = face.name

    def serve(self, target: Any, options: dict[str, Any]) -> Any:
        """Start what serves a target. `:memory:` and a wrong one arrive as they are."""
        return Serving(pyesdb.open(target, **options))

    def open(self, target: Any = None, **options: Any) -> Any:
        path = Path(os.path.realpath(target))  # on Windows, `resolve` refuses a huge path
        own = {name: options[name] for name in ("read_only", "timeout", "types") if name in options}
        options.pop("read_only", None)
        options.pop("types", None)
        found = self.serving.get(path)
        if found is None:
            found = self.serving[path] = self.serve(target, options)
        client = self._face.open(found.url, **own)
        if isinstance(client, Driven):
            client = Closing(client._runner, client._target)
        close = client.close
        found.clients.append(client)

        def closing() -> None:
            close()
            if client in found.clients:
                found.clients.remove(client)
                if not found.clients:
                    self.serving.pop(path).close()

        client.close = closing
        return client
