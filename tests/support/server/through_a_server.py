"""Runs a program whose databases are all opened through servers: python -m ... PROGRAM."""

import os
import runpy
import sys
import tempfile
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb import opening
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import Serving

real, real_async = pyesdb.open, pyesdb.open_async
servers: dict[Path, Serving] = {}
OF_CLIENTS = "read_only", "timeout", "types"


def address(target: Any, options: dict[str, Any]) -> Any:
    """The address of a server for a directory, which stays until the program ends."""
    if opening.is_address(target):
        return target
    place = tempfile.mkdtemp() if target == ":memory:" else target
    path = Path(place).resolve()
    if path not in servers:
        own = {name: value for name, value in options.items() if name not in OF_CLIENTS}
        database = real(place, **own)
        servers[path] = Serving(database, authenticate=lambda _: Identity("test"))
    return servers[path].url()


def through(function: Any) -> Any:
    def opened(target: Any = None, **options: Any) -> Any:
        kept = {name: value for name, value in options.items() if name in OF_CLIENTS}
        return function(address(target, options), **kept)

    return opened


if __name__ == "__main__":
    pyesdb.open, pyesdb.open_async = through(real), through(real_async)
    try:
        runpy.run_path(sys.argv[1], run_name="__main__")
    finally:
        sys.stdout.flush()
    for server in servers.values():
        server.close()
    os._exit(0)
