"""Imports everything that a long-running command can need, before that command starts its work.

A later import could fail for lack of descriptors, stall the event loop, or load a part of another
release after the package was upgraded.
"""

from importlib import import_module
from pkgutil import walk_packages

_LIBRARY = (
    "api", "client", "config", "deciders", "embedded", "engine", "model", "runtime", "types",
    "wire",
)  # fmt: skip
"""The packages behind the names of `pyesdb`."""
_WEBHOOKS = "pyesdb.operations.webhook"
"""Only `sub push` uses the modules with this prefix, and their HTTP client is slow to import."""


def preload(*packages: str) -> None:
    """Import all modules of the library, and of further packages such as "server.http".

    A module is skipped if it needs an extra that is not installed, because it cannot be used.
    """
    for package in (*_LIBRARY, *packages):
        name = f"pyesdb.{package}"
        path: list[str] = getattr(_import(name), "__path__", [])
        for module in walk_packages(path, f"{name}."):
            if not module.name.startswith(_WEBHOOKS):
                _import(module.name)


def _import(name: str) -> object:
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] == "pyesdb":
            raise
        return None
