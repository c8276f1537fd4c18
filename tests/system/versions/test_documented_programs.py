"""The examples in the documentation of each release run today: so do programs like them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.docs.examples import BLOCK, NEEDS, program, run
from tests.support.versions.fixtures import LATEST_FIRST, Sources

pytestmark = pytest.mark.smoke


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", LATEST_FIRST)
def test_the_documented_programs_of_a_release_still_run(
    sources: Sources, release: str, tmp_path: Path, subtests: pytest.Subtests
) -> None:
    """Except for the pages about other packages, and about ciphers."""
    released = sources(release).parent
    pages = [released / "README.md", *sorted((released / "docs").rglob("*.md"))]
    shown = [page for page in pages if BLOCK.search(page.read_text("utf-8"))]
    assert len(shown) > 20
    for page in shown:
        if page.stem not in {*NEEDS, "encryption"}:
            with subtests.test(page=str(page.relative_to(released))):
                folder = tmp_path / page.relative_to(released).with_suffix("")
                folder.mkdir(parents=True)
                script = folder / f"page-{page.stem}.py"
                script.write_text(program(page), "utf-8")
                run(script)
