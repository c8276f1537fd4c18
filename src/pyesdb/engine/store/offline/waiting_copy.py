"""Applies a replica's waiting entries to a copy, because a stopped node's files stay unchanged."""

from contextlib import closing
from pathlib import Path

from pyesdb.engine.log.encoding import PLAIN, EncryptingCodec
from pyesdb.engine.machine.state import load_last_state
from pyesdb.engine.sqlite import backup, cipher
from pyesdb.engine.sqlite.backup import FileSnapshot
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.waiting import WaitingEntries


def copy_with_waiting(replica: FileSnapshot, target: Path) -> FileSnapshot:
    """Copy a replica into an empty folder, and return a snapshot with its waiting entries."""
    key = replica.key
    keys = cipher.only(key)
    waiting = WaitingEntries(replica.path)
    codec = PLAIN if key is None else EncryptingCodec(key, int(replica.identity["incarnation"]))
    waiting.get_codec = lambda: codec
    entries = waiting.read(load_last_state(replica.all).seq)
    backup.run_steps(replica.copy(target), None)
    replica.check()
    if key is not None:
        with map_errors(target):
            cipher.write_key_check(target, cipher.new_key_check(key))
    backup.enable_wal(target, keys)
    with closing(Applier(target, "os", keys=keys)) as applier:
        applier.deliver_together(entries)
    return FileSnapshot(target, read_only=False, keys=keys)
