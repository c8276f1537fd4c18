import pytest

from tests.support.machine.fixtures import short_index_runs  # noqa: F401  (a fixture)


@pytest.fixture(autouse=True)
def _many_index_runs(short_index_runs: None) -> None:  # noqa: F811
    """These tests have too few events to reach an index run of the usual size."""
