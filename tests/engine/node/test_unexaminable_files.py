"""A file of a database that cannot be examined is never taken for a missing one."""

import errno
import os
from pathlib import Path

import pytest

from pyesdb.engine.node.directory import Layout
from tests.support.own_thread import patch_own_thread


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
def test_a_failing_stat_raises_instead_of_reporting_a_missing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(code, os.strerror(code))

    layout = Layout(tmp_path)
    file, folder = layout.file("shop"), layout.trash_dir("shop", 1).parent
    assert (file.exists(), layout.base.is_dir(), layout.base.is_file()) == (False, True, False)
    with monkeypatch.context() as patch:
        patch_own_thread(patch, os, "stat", fail)
        for check in (file.exists, file.is_file, folder.is_dir):
            with pytest.raises(OSError, match=os.strerror(code)):
                check()
