"""Upgrades a directory that an older release wrote, at the first open for writing.

The upgrade locks the directory exclusively, and raises the machine version of `$system` and then
the format in pyesdb.json. An older release refuses both with NewerFormat. It reads pyesdb.json
before it takes the lock, so if the upgrade runs in between, the version of `$system` stops it.
Every other store gets the new version with its first new command (`store.writing.applier`), so the
duration of the upgrade does not depend on the number of stores.

Invariants:
- While another process has the directory open, nothing is changed.
- After a crash at any point the next open finishes the upgrade.
"""

import os

import msgspec

from pyesdb.config import settings as table
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.directory import (
    FORMAT,
    describe_process,
    format_of,
    lock_database,
    locked_error,
    set_format,
    wait_for_upgrade,
)
from pyesdb.engine.node.startup.system_store import catalog_lost_error
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.copied_directory import CopyCheck
from pyesdb.engine.store.offline import commit
from pyesdb.model.commands import RaiseMachine, catalog_command
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import DatabaseLocked
from pyesdb.model.names import SYSTEM
from pyesdb.platform.processes import describe_command
from pyesdb.runtime.telemetry.log import store_logger as logger


def lock_and_upgrade(node: Context, shared: LockFile | None, *, exclusive: bool) -> LockFile | None:
    """Lock the directory, and upgrade it unless another process has already done so.

    `shared` is the lock of this process's read-only handle. Raises DatabaseLocked if another
    process has the directory open.
    """
    path = node.layout.lock("$database")
    with map_errors(path):
        lock = shared or LockFile(path)
        lock.make_writable()
        try:
            if _acquire_for_upgrade(node, lock):
                try:
                    _upgrade(node, lock)
                finally:  # an exclusive lock must not keep its `upgrading` flag
                    if exclusive:
                        lock.write(msgspec.json.encode(describe_process()))
                    else:
                        lock.share(lock)
                return lock
        except BaseException:
            if shared is None:
                lock.close()
            raise
    if shared is not None:
        return shared
    lock.close()
    return lock_database(node.layout, exclusive=exclusive, writable=True)


def _acquire_for_upgrade(node: Context, lock: LockFile) -> bool:
    """Take the lock exclusively; returns False if another process has upgraded the directory."""
    while not lock.try_acquire(lock):
        is_released = wait_for_upgrade(lock)
        if format_of(node.base) == FORMAT:
            return False
        if not is_released or lock.holder() is not None:
            raise _in_use_error(node, lock)
    return True


def _in_use_error(node: Context, lock: LockFile) -> DatabaseLocked:
    pids = lock.holders()
    if not pids:  # the process has ended meanwhile
        return locked_error(node.base, lock)
    names = ", ".join(f"{pid} ({describe_command(pid)})" for pid in pids)
    subject = f"process {names} has" if len(pids) == 1 else f"processes {names} have"
    process = describe_process()
    return DatabaseLocked(
        f"{node.base} was written by an older release and must be upgraded, but {subject} it open. "
        "Nothing was changed. Stop all processes that use the directory, then start them with the "
        f"new release. {SEE_ERRORS}",
        pid=pids[0],
        host=process.host,
        command=describe_command(pids[0]),
    )


def _upgrade(node: Context, lock: LockFile) -> None:
    """Upgrade the machine version of `$system`, then the directory's format."""
    if format_of(node.base) == FORMAT:  # by another process, while this one waited
        return
    lock.write(msgspec.json.encode(describe_process(upgrading=True)))
    path = node.layout.file(SYSTEM)
    if path.exists():
        keys = node.keys.of(SYSTEM)
        CopyCheck(path, node.lock_file(SYSTEM), keys).check()
        durability = table.resolve(node.base, SYSTEM, {}, {}, {}).durability
        command = catalog_command(
            RaiseMachine, (node.database, 0), MACHINE_VERSION, MACHINE_VERSION
        )
        commit.commit_into(path, [command], keys, durability=durability)
        reconcile.hook("catalog upgraded")
    elif any(not name.startswith(".") for name in os.listdir(node.layout.stores)):
        raise catalog_lost_error(path)
    set_format(node.base, node.database)
    reconcile.hook("directory upgraded")
    logger.info("%s was upgraded: older releases can no longer open it.", node.base)
