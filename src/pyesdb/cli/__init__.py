"""The command line: `pyesdb`, or `python -m pyesdb`.

Every command decodes its arguments, calls the public interface (`import pyesdb`) and prints the
result. Invariant: this package contains no event store logic.
"""

from pyesdb.cli.app import main, run_process

__all__ = ["main", "run_process"]
