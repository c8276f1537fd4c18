"""Nothing that the latest release published is gone. Additions are free."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.surface import published
from tests.support.surface.spec import load_surface
from tests.support.versions.fixtures import LATEST, Sources

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CHANGED_SIGNATURES: list[str] = []
CHANGED_FACTS = [
    "pyesdb.worker.AsyncWorker.consumer: hidden=True",
    "pyesdb.worker.Worker.consumer: hidden=True",
]
"""Both lists have what has changed on purpose. CHANGELOG.md gives the upgrade step of each."""
INTERNAL_FACTS = re.compile(
    r"pyesdb\.projections\.(Async)?Projection(\.|: )(is_unattended|on_set_up|replaced_history"
    r"|resolved|resumes|resuming|skipping_release|store_summary|summarized|unattended)\b"
)
"""These members served only the worker, and the manual never showed them."""
PRINT_FACTS = """
from tests.support.surface import published
print(published.written(published.facts()), end="")
"""


def test_the_interface_has_every_name_of_the_release(sources: Sources) -> None:
    file = sources(LATEST).parent / "tests/support/surface/api.pyi"
    before = published.of_interface(load_surface(str(file)))
    lost = published.lost(before, published.of_interface(load_surface()))
    assert lost == sorted(CHANGED_SIGNATURES)


def test_modules_commands_settings_and_json_have_every_name_of_the_release(
    sources: Sources,
) -> None:
    before = subprocess.check_output(
        [sys.executable, "-c", PRINT_FACTS],
        cwd=sources(LATEST).parent,
        env={**os.environ, "PYTHONPATH": str(sources(LATEST))},
        text=True,
    )
    assert "command cluster status:" in before
    lost = published.lost(published.read(before), published.facts())
    assert {fact for fact in lost if not INTERNAL_FACTS.match(fact)} == set(CHANGED_FACTS)
