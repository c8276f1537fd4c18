"""A decider continues from the snapshots that a release has stored."""

from pathlib import Path

import pytest

from tests.support.versions.fixtures import LATEST, Start, rare


@pytest.mark.slow
@pytest.mark.parametrize("new_class", ["", "ledger.Subscribed"])
@pytest.mark.parametrize("release", [LATEST, rare("11d2fca5")])
def test_a_snapshot_of_the_release_is_used(
    start: Start, tmp_path: Path, new_class: str, release: str
) -> None:
    directory, old, new = str(tmp_path / "data"), start(release), start("today")
    for process in old, new:
        process("import ledger")
    assert old(f"ledger.book({directory!r}, 20)") == (20, 20)
    folded = 2 if new_class else 1  # a new source gets its own snapshot, which is folded again
    assert new(f"ledger.book({directory!r}, 1, {new_class})") == (21, folded)
