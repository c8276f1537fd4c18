"""The deterministic core: `apply(tx, entry) -> outcomes`. See DESIGN.md.

It reads only the store's file and the entry: no clock, random number, environment, network, thread.
"""

from pyesdb.engine.machine.apply import apply
from pyesdb.engine.machine.transaction import Tx

__all__ = ["Tx", "apply"]
