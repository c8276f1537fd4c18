"""Re-encrypts a store's file with a new key.

`PRAGMA rekey` would change pages in place while other connections are open, and a crash would leave
pages under both keys. So a complete, durable file is written beside the old file, and then replaces
it. Invariants: the source is not changed; the new file is encrypted.
"""

import os
from contextlib import closing
from pathlib import Path

from pyesdb.engine.sqlite import cipher, files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.statements import statement
from pyesdb.model.keys import Key
from pyesdb.platform.files import CREATE_NEW, remove_file, rename

_CHECK = "PRAGMA quick_check"


def rewrite(source: Path, keys: cipher.Keys | None, target: Path, key: Key) -> None:
    """Durably copy a store's file, plain or under one of `keys`, to a new file under `key`.

    Also writes the key check. Raises AccessDenied, DiskFull, and Corrupt for a damaged source.
    """
    with closing(files.open_reader(source, keys=keys)) as connection, map_errors(target):
        os.close(os.open(target, CREATE_NEW, 0o600))
        connection.execute("PRAGMA query_only=0").fetchall()
        connection.vacuum_into(target, cipher.to_uri(target, key))
    cipher.check_encrypted(target)
    cipher.write_key_check(target, cipher.new_key_check(key))
    with map_errors(target):
        with closing(files.open_writer(target, durability="fsync", keys=lambda: [key])) as writer:
            writer.execute("PRAGMA journal_mode=WAL").fetchall()
            writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        files.sync(target)
        files.sync(target.parent)


def rekey_staging(path: Path, keys: cipher.Keys | None, key: Key) -> None:
    """Change the key of a staging file, which no other process has open."""
    temp_dir = path.parent / "rekeyed"
    with map_errors(path):
        temp_dir.mkdir(mode=0o700)
    rewrite(path, keys, temp_dir / path.name, key)
    with map_errors(path):
        for name in (f"{path.name}-wal", f"{path.name}-shm"):
            remove_file(path.with_name(name), missing_ok=True)
        for file in sorted(temp_dir.iterdir()):
            rename(file, path.with_name(file.name))
        temp_dir.rmdir()


def summarize_file(path: Path, keys: cipher.Keys | None) -> list[object]:
    """Return the values that a file and its copy must share. Reads every page; raises Corrupt."""
    with closing(files.open_reader(path, keys=keys)) as connection, map_errors(path):
        values: list[object] = [files.read_identity(connection)]
        for query in (statement("last_state"), statement("last_event_state"), _CHECK):
            values += connection.execute(query).fetchall()
        return values
