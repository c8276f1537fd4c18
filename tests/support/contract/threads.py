"""Runs a call on another thread."""

import threading
from typing import Any

from tests.support.contract.consuming import SOON_S

MOMENT_S = 0.2
"""What goes wrong has so long to do it; what is right does not wait for it."""


def in_thread(function: Any, wait_s: float = SOON_S) -> threading.Thread:
    """Do it in a thread, which has so long to come to its end."""
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    thread.join(wait_s)
    return thread
