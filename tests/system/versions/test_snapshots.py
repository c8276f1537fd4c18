"""A decider continues from the snapshots that the latest release has stored."""

from pathlib import Path

import pytest

from tests.support.versions.fixtures import LATEST, Start


@pytest.mark.slow
@pytest.mark.parametrize("new_class", ["", "ledger.Subscribed"])
def test_a_snapshot_of_the_release_is_used(start: Start, tmp_path: Path, new_class: str) -> None:
    directory, old, new = str(tmp_path / "data"), start(LATEST), start("today")
    for process in old, new:
        process("import ledger")
    assert old(f"ledger.book({directory!r}, 20)") == (20, 20)
    assert new(f"ledger.book({directory!r}, 1, {new_class})") == (21, 1)
