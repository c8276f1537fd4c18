"""Runs a node as a later release would, which knows one more machine version.

The arguments are the usual command of the node: python -m pyesdb.cli serve ...
"""

import sys
from collections.abc import Callable

from pyesdb.cli.preloading import preload
from pyesdb.engine.machine.state import MACHINE_VERSION as TODAY

LATER = TODAY + 1


def know_later(assign: Callable[[object, str, int], None]) -> None:
    """Change the version in all modules that have imported it."""
    # A test could not undo the change in a module that is imported later.
    preload()
    for name, module in list(sys.modules.items()):
        if name.startswith("pyesdb.") and "MACHINE_VERSION" in vars(module):
            assign(module, "MACHINE_VERSION", LATER)


if __name__ == "__main__":
    from pyesdb.cli.app import main

    know_later(setattr)
    main(sys.argv[sys.argv.index("serve") :], prog_name="pyesdb")
