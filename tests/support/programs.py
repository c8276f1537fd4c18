"""Finds the programs and libraries that only some tests need."""

import importlib
import shutil
import sys
from pathlib import Path
from types import ModuleType

from tests.support.options import absent

NODE_MODULES = Path(sys.prefix, "node", "node_modules")

FEW_PLUGINS = {
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTEST_ADDOPTS": "-p pytest_timeout -p xdist",
}
"""The variables for a run of pytest inside a test. All installed plugins take seconds to load."""


def program(*names: str) -> str:
    """Return the path of the first of these programs that is installed."""
    found = next(filter(None, map(shutil.which, names)), None)
    return found or absent("web", f"{names[0]} is not installed")


def node_package(name: str) -> Path:
    """Return the folder of a package of requirements/package.json."""
    if not (NODE_MODULES / name).is_dir():
        absent("web", f"{name} is not installed; `.ci/run` installs it")
    return NODE_MODULES / name


def library(name: str) -> ModuleType:
    """Import a library of requirements/check.in."""
    __tracebackhide__ = True
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise  # the library is installed, but broken
        absent("libraries", f"{name} is not installed; `.ci/run` installs it")
