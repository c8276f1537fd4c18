"""Files with passwords, which two starts of a node may write at the same moment."""

from pathlib import Path

import pytest

from pyesdb.cluster.private_files import write_private
from pyesdb.platform import files


def test_two_processes_write_a_file_at_the_same_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "server.json"
    real = files.flush

    def flush(descriptor: int) -> None:
        monkeypatch.setattr(files, "flush", real)
        write_private(path, "second")
        real(descriptor)

    monkeypatch.setattr(files, "flush", flush)
    write_private(path, "first")
    assert path.read_text() == "first"
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [path]


def test_an_existing_file_is_kept_if_replace_is_false(tmp_path: Path) -> None:
    path = tmp_path / "cluster.json"
    write_private(path, "first", replace=False)
    with pytest.raises(FileExistsError):
        write_private(path, "second", replace=False)
    assert path.read_text() == "first"
    assert list(tmp_path.iterdir()) == [path]
