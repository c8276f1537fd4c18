"""Whether a server accepts clients without a token."""

from typing import Any

import pyesdb
from tests.support.server.tools import serving


def is_open(database: Any) -> bool:
    """Start a server as `serve --insecure` does, and connect without a token."""
    with serving(database, open_to_all=True) as server:
        try:
            pyesdb.open(server.url()).close()
        except pyesdb.Unauthenticated:
            return False
        return True
