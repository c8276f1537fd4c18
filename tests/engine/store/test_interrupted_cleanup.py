"""Ctrl-C stays a KeyboardInterrupt, even if the standard library fails while it cleans up."""

import errno

import pytest

from pyesdb import DiskFull
from pyesdb.engine.sqlite.errors import map_errors


def interrupt_and_fail(number: int) -> None:
    with map_errors("trash"):
        try:
            raise KeyboardInterrupt
        finally:
            raise OSError(number, "in the cleanup")


def test_a_descriptor_that_is_closed_twice_does_not_hide_the_interrupt() -> None:
    with pytest.raises(KeyboardInterrupt):
        interrupt_and_fail(errno.EBADF)


def test_other_errors_after_an_interrupt_are_reported() -> None:
    with pytest.raises(DiskFull):
        interrupt_and_fail(errno.ENOSPC)
