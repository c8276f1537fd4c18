"""Nothing that a release published is gone."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.surface import published
from tests.support.surface.spec import load_surface
from tests.support.versions.fixtures import LATEST, RELEASES, Sources, rare, surface_of

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CHANGED = {
    # this default deleted the older backups of a database with a longer window
    *(f"pyesdb.operations.{name}: window=604800.0" for name in ("ship", "shipping")),
    # these took and held a worker's internal state, which no public call could create
    *(
        f"pyesdb.projections.{kind}{fact}"
        for kind in ("Projection", "AsyncProjection")
        for fact in (".in_turn: ", ".in_turn: turn", ".in_turn: turn@1", ": in_turn", ": turn")
    ),
}
"""What has changed on purpose, before the latest release. CHANGELOG.md lists each case."""


@pytest.mark.parametrize("release", RELEASES[1:])
def test_the_interface_has_every_name_of_the_release(sources: Sources, release: str) -> None:
    file = sources(release).parent / surface_of(release) / "api.pyi"
    before = published.of_interface(load_surface(str(file)))
    assert published.lost(before, published.of_interface(load_surface())) == []


@pytest.mark.parametrize(
    ("release", "unlisted"),
    [
        (LATEST, ()),
        rare("11d2fca5", ()),
        rare("efccb35e", ()),
        rare("c22b414e", ()),
        rare("4356f45f", ("worker",)),
        rare("a22f5762", ()),
    ],
)
def test_modules_commands_settings_and_json_have_every_name_of_the_release(
    sources: Sources, release: str, unlisted: tuple[str, ...]
) -> None:
    """`unlisted` are public modules that the release's own list lacks."""
    program = (
        f"from {surface_of(release).replace('/', '.')} import published\n"
        f"published.MODULES += {unlisted}\n"
        "print(published.written(published.facts()), end='')"
    )
    before = subprocess.check_output(
        [sys.executable, "-c", program],
        cwd=sources(release).parent,
        env={**os.environ, "PYTHONPATH": str(sources(release))},
        text=True,
    )
    assert "command cluster status:" in before
    lost = published.lost(published.read(before), published.facts())
    assert [fact for fact in lost if release == LATEST or fact not in CHANGED] == []
