"""Every call that differs between Linux, macOS and Windows."""

import sys

IS_WINDOWS = sys.platform == "win32"
"""Use this for rules that differ, such as one process per directory. Calls go in this package."""
