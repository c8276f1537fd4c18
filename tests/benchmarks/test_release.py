"""A release publishes only its own figures. Only `make release-check` requires that."""

import pytest

from benchmarks.reporting import machine, results


@pytest.mark.long
def test_all_published_figures_are_of_this_version_and_from_one_machine() -> None:
    outdated = results.find_outdated(results.load(results.KEPT), machine.read_version())
    assert not outdated, "Run `make bench` on a quiet machine:\n" + "\n".join(outdated)
