"""A read that was ended by Ctrl-C causes no later warnings."""

from pathlib import Path

import pyesdb
from pyesdb.engine.store.reader import Reader


def test_a_read_transaction_ends_without_error_if_its_connection_was_closed(data_dir: Path) -> None:
    """After an interrupt before the block begins, it ends when the last reference is dropped."""
    with pyesdb.open(data_dir) as db:
        db.store().append("s", pyesdb.NewEvent("T"))
    [path] = data_dir.glob("stores/default/store.db")
    reader = Reader(path, read_only=False)
    moment = reader.transaction()
    moment.__enter__()
    assert reader.connection.in_transaction
    reader.connection.close()
    assert moment.__exit__(None, None, None) is False
