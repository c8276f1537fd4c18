"""Which file systems can hold a database: SQLite needs reliable locks, shared memory and fsync.

Kinds in `ALWAYS_REFUSED` are refused for existing databases too, as in the first release. Kinds
that were added later are refused for new databases only: an existing database opens with a warning.
"""

import warnings
from pathlib import Path

from pyesdb.model.errors import UnsafeFileSystem
from pyesdb.platform.mounts import ALWAYS_REFUSED, file_system


def check_local(base: Path, *, exists: bool, allowed: bool) -> None:
    """Refuse a directory on a shared file system, or warn about it; raises UnsafeFileSystem.

    `exists`: the directory already has a database. `allowed`: the user accepts the risk.
    """
    mount = None if allowed else file_system(base)
    if mount is None or not mount.shared:
        return
    risk = (
        f"{base} is on a network or shared file system ({mount.kind}), where locks and fsync are "
        "not reliable"
    )
    if exists and mount.kind not in ALWAYS_REFUSED:
        warnings.warn(
            f"{risk}: events may be lost. Move the directory to a local disk while no process "
            'has it open; file_system="any" turns this warning off.',
            RuntimeWarning,
            stacklevel=4,
        )
        return
    raise UnsafeFileSystem(
        f"{risk}: choose a local disk (in a container, a volume instead of a bind mount), or "
        'accept the risk with the setting file_system="any" (PYESDB_FILE_SYSTEM=any).'
    )
