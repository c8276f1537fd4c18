"""Nothing that the latest release published is gone."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support.surface import published
from tests.support.surface.spec import load_surface
from tests.support.versions.fixtures import Sources


def test_the_interface_has_everything(sources: Sources) -> None:
    file = sources("latest").parent / "tests" / "surface" / "api.pyi"
    before = published.of_interface(load_surface(str(file)))
    assert published.lost(before, published.of_interface(load_surface())) == []


def test_modules_commands_settings_and_json_have_everything(sources: Sources) -> None:
    before = subprocess.check_output(
        [sys.executable, "-m", "tests.surface.published"],
        cwd=sources("latest").parent,
        env={**os.environ, "PYTHONPATH": str(sources("latest"))},
        text=True,
    )
    assert "command cluster status:" in before
    assert published.lost(published.read(before), published.facts()) == []
