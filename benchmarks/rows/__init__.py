"""The benchmarks, by subject. Each row is a module with a `TITLE` and a function `run`."""

from importlib import import_module
from types import ModuleType

PUBLISHED = {
    "single_writer": "embedded",
    "concurrent_writers": "embedded",
    "batches": "embedded",
    "following": "embedded",
    "busy_callers": "embedded",
    "start": "operations",
    "whole_store": "operations",  # before the rows that append to its filled store
    "disk_usage": "embedded",
    "recovery": "operations",
    "server": "server",
    "tenants": "tenants",
    "volume": "tenants",
    "continuous_backup": "operations",
    "cluster": "cluster",
    "tenants_cluster": "cluster",
    "failover": "cluster",
    "journey": "worker",
    "journey_scale": "worker",
}
"""The folder of each row that the report shows, in the order in which the rows run."""
ROWS = PUBLISHED | {
    "reads": "embedded",
    "conditions": "embedded",
    "growth": "embedded",
    "sleeping_stores": "cluster",
}
"""Also the rows that run only if `--row` names them."""


def import_row(row: str) -> ModuleType:
    """Import the module of a row."""
    return import_module(f"{__name__}.{ROWS[row]}.{row}")
