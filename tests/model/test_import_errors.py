"""An installed library that fails to load is not called a missing extra."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.shipping import bucket
from pyesdb.projections.drivers.postgres import driver

USES: dict[str, Callable[[], object]] = {
    "psycopg": driver,
    "obstore": lambda: bucket.open_bucket("s3://bucket/shop?endpoint=http://127.0.0.1:1"),
}


@pytest.mark.parametrize("library", USES)
@pytest.mark.parametrize("code", ["raise ImportError('no\\n libabsent')", "import libabsent"])
def test_only_a_missing_library_gets_the_advice_to_install_its_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, library: str, code: str
) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(pyesdb.PyesdbError, match=r"pyesdb\["):
        USES[library]()
    (tmp_path / f"{library}.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, library)
    with pytest.raises(pyesdb.PyesdbError, match=f"{library} is installed.*libabsent") as caught:
        USES[library]()
    assert "pyesdb[" not in str(caught.value)
