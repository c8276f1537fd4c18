"""What `make windows` runs besides the contract."""

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def _own_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder whose name needs care, and keep the local token out of the user's files."""
    (folder := tmp_path / "Zoë's 100% 店 #1").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("LOCALAPPDATA", str(tmp_path / "local"))
