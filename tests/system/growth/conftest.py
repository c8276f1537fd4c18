"""Counts the work of every test in this folder; see tests/support/growth.py."""

from collections.abc import Iterator

import pytest

from tests.support.growth import install_counters
from tests.support.scale.fixtures import not_replayed  # noqa: F401  (its digests read whole files)


@pytest.fixture(autouse=True, scope="module")
def counted() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        install_counters(patch)
        yield
