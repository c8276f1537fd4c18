"""Records that a copy of a store needs no rewrite, although its source still waits for one."""

from pathlib import Path

from pyesdb.engine.machine.forgetting import CLEAN
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.statements import statement
from pyesdb.engine.store import leftovers
from pyesdb.engine.store.reader import Reader, open_file

_COMPACTED_SINCE = 2
"""A file of an earlier machine version may come from a release whose backups kept removed data."""


def mark_clean(path: Path, keys: Keys, *, is_replica: bool) -> None:
    """Mark a staging file that was written without the bytes of removed data.

    A file that still has names or texts to erase stays unclean, so that a scavenge looks for them.
    """
    with open_file(path, keys) as reader:
        count, is_clean = leftovers.removal_state(reader)
        machine = dict(reader.all("meta")).get("machine", 0)
        if is_clean or machine < _COMPACTED_SINCE or _has_rows_to_erase(reader):
            return
    with files.edit_staging(path, keys) as connection:
        connection.execute(statement("set_meta"), (CLEAN, count)).fetchall()
        if is_replica:  # or each node would rewrite its replica
            leftovers.cleaned_count_path(path).write_bytes(b"%d" % count)


def _has_rows_to_erase(reader: Reader) -> bool:
    command, _ = leftovers.plan_name_erasure(reader, (0, 0, 0))
    after: leftovers.Key | None = b"", b""
    while command is None and after is not None:
        command, after = leftovers.plan_text_erasure(reader, after, gone_only=False)
    return command is not None
