"""`pyesdb serve`: serves the stores of a directory to other processes and machines.

`app(database)` returns an ASGI application, which you can mount in another application.
"""

try:
    import websockets  # noqa: F401  # pyright: ignore[reportUnusedImport]
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        'pyesdb.server needs more packages: pip install "pyesdb[server]"', name=error.name
    ) from error

from pyesdb.server.app import app

__all__ = ["app"]
