"""Every call that differs between Linux, macOS and Windows."""

import sys

IS_WINDOWS = sys.platform == "win32"
"""For rules that differ, such as one process per directory. Calls that differ belong here."""
