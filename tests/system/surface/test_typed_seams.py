"""The type checker sees the store in code that the sync and the async API share."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.api import state_loading
from tests.support.programs import library


@pytest.mark.slow
def test_a_misspelled_store_method_fails_the_type_check(tmp_path: Path) -> None:
    library("basedpyright")
    source = Path(state_loading.__file__).read_text()
    calls = source.count("store.stream_info(")
    assert calls
    (tmp_path / "state_loading.py").write_text(
        source.replace("store.stream_info(", "store.steam_info(")
    )
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "standard"}')
    command = [sys.executable, "-m", "basedpyright", "--outputjson", "--pythonpath", sys.executable]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stdout
    problems = json.loads(output)["generalDiagnostics"]
    assert [each["rule"] for each in problems] == ["reportAttributeAccessIssue"] * calls
    assert all("steam_info" in each["message"] for each in problems)
