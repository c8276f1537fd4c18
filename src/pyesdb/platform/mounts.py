"""Detects the file system of a path, and whether other machines share it."""

import ctypes
import os
import re
import sys
from pathlib import Path
from typing import NamedTuple

ALWAYS_REFUSED = frozenset(
    ("nfs", "nfs4", "cifs", "smb2", "smb3", "smbfs", "afs", "9p", "fuse.sshfs", "ceph", "lustre")
)
SHARED = frozenset(
    (
        "virtiofs", "vboxsf", "prl_fs", "prl_vzfs", "vmhgfs", "hgfs", "fakeowner", "drvfs",
        "beegfs", "gpfs", "pvfs2", "orangefs", "glusterfs", "coda", "davfs", "ncpfs", "acfs",
        "afpfs", "webdav", "ftp", "osxfuse", "macfuse",
    )
)  # fmt: skip
"""File systems of a network, a cluster, or the host of a virtual machine (Docker, Podman)."""

FUSE_ON_THIS_MACHINE = frozenset(
    (
        "fuse.fuse-overlayfs", "fuse.gocryptfs", "fuse.encfs", "fuse.cryfs", "fuse.securefs",
        "fuse.mergerfs", "fuse.bindfs", "fuse.unionfs", "fuse.ntfs-3g", "fuse.zfs-fuse",
    )
)  # fmt: skip
"""FUSE file systems that are known to be local. Other FUSE file systems may be remote."""

_ESCAPE = re.compile(r"\\([0-7]{3})")


class FileSystem(NamedTuple):
    """A file system's type, and whether it is remote."""

    kind: str
    shared: bool


def find_file_system(base: Path) -> FileSystem | None:
    """Return the file system of a path, which need not exist yet; None if it is unknown."""
    if sys.platform == "win32":
        from pyesdb.platform import win32

        root = base.anchor
        return FileSystem(win32.get_file_system_name(root), win32.is_network_drive(root))
    if sys.platform == "darwin":
        return _find_on_macos(base)
    try:
        mounts = Path("/proc/self/mounts").read_text("utf-8", "replace").splitlines()
    except OSError:
        return None
    longest_match, kind = "", ""
    for line in mounts:
        fields = line.split(" ")
        mount = _ESCAPE.sub(lambda code: chr(int(code[1], 8)), fields[1]) if len(fields) > 2 else ""
        if len(mount) >= len(longest_match) and base.is_relative_to(mount):
            longest_match, kind = mount, fields[2]
    is_remote_fuse = kind.startswith("fuse.") and kind not in FUSE_ON_THIS_MACHINE
    return FileSystem(kind, is_remote_fuse or kind in ALWAYS_REFUSED or kind in SHARED)


_STATFS_BYTES, _FLAGS_AT, _KIND_AT, _KIND_BYTES = 4096, 64, 72, 16
"""The offsets of `f_flags` and `f_fstypename` in `struct statfs` (64-bit inodes, 2168 bytes)."""
_MNT_LOCAL = 0x1000


def _find_on_macos(base: Path) -> FileSystem | None:
    existing_path = next((path for path in (base, *base.parents) if path.exists()), None)
    library = ctypes.CDLL(None, use_errno=True)
    statfs = getattr(library, "statfs$INODE64", None) or getattr(library, "statfs", None)
    buffer = ctypes.create_string_buffer(_STATFS_BYTES)
    if existing_path is None or statfs is None or statfs(os.fsencode(existing_path), buffer) != 0:
        return None
    flags = int.from_bytes(buffer.raw[_FLAGS_AT : _FLAGS_AT + 4], sys.byteorder)
    kind = buffer.raw[_KIND_AT : _KIND_AT + _KIND_BYTES].split(b"\0")[0].decode("ascii", "replace")
    return FileSystem(kind, not flags & _MNT_LOCAL or kind in ALWAYS_REFUSED | SHARED)
