"""Replaces a function of the whole process, such as `time.sleep`, for the test's own thread."""

import threading
from collections.abc import Callable
from typing import Any

import pytest


def patch_own_thread(
    patch: pytest.MonkeyPatch, owner: object, name: str, stand_in: Callable[..., Any]
) -> None:
    """Like `patch.setattr`, but all other threads still call the real function.

    Servers and event loops of other fixtures run in the same process. They would advance a
    stand-in that counts its calls, and suffer from one that fails or stops a clock.
    """
    real = getattr(owner, name)
    own_thread = threading.get_ident()

    def dispatch(*arguments: Any, **options: Any) -> Any:
        if threading.get_ident() == own_thread:
            return stand_in(*arguments, **options)
        return real(*arguments, **options)

    patch.setattr(owner, name, dispatch)
