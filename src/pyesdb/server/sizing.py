"""Chooses the number of a server's processes, if the operator has not.

Each process has its own limit on open files, and a call that must open its store is several times
slower. Cores do not count: while its stores stay open, one process needs the least CPU time.
"""

from glob import glob
from math import ceil
from os.path import expanduser

from pyesdb.config.load import LoadedConfig
from pyesdb.engine.node.upkeep.budget import ResourceBudget
from pyesdb.engine.store.cache_sizes import QUIET_STORE_BYTES
from pyesdb.platform.resources import get_descriptor_limit

CHOSEN_MAX = 4
_STORE_DESCRIPTORS = 3.5
"""A quiet store needs three. The rest is for busy stores, and for uneven shares."""


def choose_processes(directory: str, settings: LoadedConfig) -> tuple[int, str]:
    """Return the fewest processes that keep as many stores open as memory does, and why."""
    budget = ResourceBudget()
    stores = min(
        len(glob("stores/*", root_dir=expanduser(directory))),
        (settings.get("memory_budget_bytes") or budget.memory) // QUIET_STORE_BYTES,
        settings.get("max_open_stores") or budget.stores,
    )
    count = min(ceil(stores * _STORE_DESCRIPTORS / budget.descriptors), CHOSEN_MAX)
    limit = f"a limit of {get_descriptor_limit():,} open files"
    return max(count, 1), f"because one cannot keep {stores:,} stores open with {limit}"
