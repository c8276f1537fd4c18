"""The command line: `pyesdb`, or `python -m pyesdb`.

Every command decodes its arguments, makes a call of the public interface (`import pyesdb`) and
prints the answer. Invariant: this package holds no rule of the event store.
"""

from pyesdb.cli.app import main, run_process

__all__ = ["main", "run_process"]
