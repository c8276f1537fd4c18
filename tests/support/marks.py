"""Marks for single parameters of a test."""

from typing import Any

import pytest


def long(*values: object) -> list[Any]:
    """One parameter for each value. Only `make release-check` runs them."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]
