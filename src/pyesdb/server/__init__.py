"""`pyesdb serve`: serves the stores of a directory to other processes and machines.

`app(database)` returns an ASGI application, which you can mount in another application.
"""

from pyesdb.server.app import app

__all__ = ["app"]
