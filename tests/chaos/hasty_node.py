"""Runs a node that removes entries from all logs as soon as every node has applied them.

The arguments are the usual command of the node: python -m pyesdb.cli serve ...
"""

import sys

from pyesdb.cli.app import main
from pyesdb.cluster import truncation

if __name__ == "__main__":
    truncation.EVERY_S, truncation.TURN_US = 0.5, 1000
    truncation.GROWN_BYTES = truncation.CATALOG_BYTES = truncation.KEPT = truncation.PAUSE_US = 0
    main(sys.argv[sys.argv.index("serve") :], prog_name="pyesdb")
