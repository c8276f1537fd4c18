"""Finds the Python executable that runs the child process for SQL."""

import os
import sys

from pyesdb.model.errors import Unavailable
from pyesdb.platform.processes import installed_pythons


def python_executable() -> str:
    """Return an executable of this process's Python. Raises Unavailable if there is none.

    A host that embeds Python sets `sys.executable` to its own program (uWSGI), or to any Python on
    the path (mod_wsgi). The prefixes name the installation that is really in use.
    """
    paths = installed_pythons()
    name = os.path.basename(paths[0])
    if "python" in os.path.basename(sys.executable or "").lower():
        is_ours = os.path.dirname(sys.executable) == os.path.dirname(paths[0])
        paths.insert(0 if is_ours else len(paths), sys.executable)
    if not getattr(sys, "frozen", False):
        for path in paths:
            if os.access(path, os.X_OK):
                return path
    raise Unavailable(
        f"SQL runs in a new Python process, which cannot be started: this program has no Python "
        f"executable. Set sys.executable to the path of {name}, or run the statement through a "
        "server.",
        retryable=False,
    )
