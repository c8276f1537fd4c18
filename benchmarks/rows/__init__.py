"""The benchmarks, by subject. Each row is a module with a `TITLE` and a function `run`."""

from importlib import import_module
from types import ModuleType

ROWS = {
    "single_writer": "embedded",
    "concurrent_writers": "embedded",
    "batches": "embedded",
    "reads": "embedded",
    "conditions": "embedded",
    "following": "embedded",
    "server": "server",
    "cluster": "cluster",
    "tenants": "tenants",
    "volume": "tenants",
    "journey": "worker",
    "journey_scale": "worker",
    "growth": "embedded",
    "disk_usage": "embedded",
    "recovery": "operations",
    "continuous_backup": "operations",
    "busy_callers": "embedded",
    "start": "operations",
    "failover": "cluster",
    "tenants_cluster": "cluster",
    "sleeping_stores": "cluster",
}
"""The folder of each row, in the order in which the rows run."""


def import_row(row: str) -> ModuleType:
    """Import the module of a row."""
    return import_module(f"{__name__}.{ROWS[row]}.{row}")
