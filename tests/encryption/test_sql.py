"""SQL on an encrypted store."""

import subprocess
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.engine.store.reading.sql_process import close_idle_processes
from tests.support.encryption.fixtures import A, Open

pytestmark = pytest.mark.encryption


def test_the_sql_process_gets_the_key_without_it_appearing_in_its_arguments(
    open_db: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    close_idle_processes()
    started: list[Any] = []
    real = subprocess.Popen
    monkeypatch.setattr(
        subprocess, "Popen", lambda *a, **k: started.append((a, k)) or real(*a, **k)
    )
    store = open_db().create_store("x")
    store.append("s", NewEvent("E", {"n": 7}))
    assert store.sql("SELECT data->>'n' FROM events").rows == [(7,)]
    assert started
    assert A not in repr(started)
    with pytest.raises(ValueError, match="not allowed"):
        store.sql("SELECT sqlite3mc_codec_data('cipher_salt')")
