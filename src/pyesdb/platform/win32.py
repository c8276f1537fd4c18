"""The functions of Windows that Python's standard library does not offer."""

import ctypes
import msvcrt
import sys
from ctypes import wintypes

assert sys.platform == "win32"  # type checkers skip the rest on other systems

_FAIL_IMMEDIATELY, _EXCLUSIVE = 1, 2
_ERROR_LOCK_VIOLATION = 33
_DRIVE_REMOTE = 4

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)


class _Overlapped(ctypes.Structure):
    """OVERLAPPED, which holds the first byte of a lock."""

    _fields_ = (
        ("internal", ctypes.c_size_t * 2),
        ("offset", ctypes.c_uint64),
        ("event", wintypes.HANDLE),
    )


class _MemoryStatus(ctypes.Structure):
    """MEMORYSTATUSEX."""

    _fields_ = (
        ("length", wintypes.DWORD),
        ("load", wintypes.DWORD),
        ("physical", ctypes.c_uint64),
        ("others", ctypes.c_uint64 * 6),
    )


def _to_range_arguments(first: int, count: int) -> tuple[object, ...]:
    """Return the last arguments of LockFileEx and UnlockFileEx."""
    high, low = divmod(count, 1 << 32)
    return 0, wintypes.DWORD(low), wintypes.DWORD(high), ctypes.byref(_Overlapped(offset=first))


def _to_handle(descriptor: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))


def try_lock(descriptor: int, first: int, count: int, *, exclusive: bool = True) -> bool:
    """Lock a range of bytes. Returns False if it is locked, even by the same descriptor."""
    flags = _FAIL_IMMEDIATELY | (_EXCLUSIVE if exclusive else 0)
    if _kernel.LockFileEx(_to_handle(descriptor), flags, *_to_range_arguments(first, count)):
        return True
    if (code := ctypes.get_last_error()) != _ERROR_LOCK_VIOLATION:
        raise ctypes.WinError(code)
    return False


def unlock(descriptor: int, first: int, count: int) -> None:
    """Unlock exactly the range that was locked. Does nothing if it is not locked."""
    _kernel.UnlockFileEx(_to_handle(descriptor), *_to_range_arguments(first, count))


def get_physical_memory() -> int:
    """Return the machine's memory in bytes."""
    status = _MemoryStatus(length=ctypes.sizeof(_MemoryStatus))
    if not _kernel.GlobalMemoryStatusEx(ctypes.byref(status)):
        raise ctypes.WinError(ctypes.get_last_error())
    return status.physical


def is_network_drive(root: str) -> bool:
    """Return True if the root of a drive or share belongs to another machine."""
    return _kernel.GetDriveTypeW(root) == _DRIVE_REMOTE


def get_file_system_name(root: str) -> str:
    """Return the type of a drive's file system, such as NTFS; "" if it is unknown."""
    name = ctypes.create_unicode_buffer(wintypes.MAX_PATH + 1)
    _kernel.GetVolumeInformationW(root, None, 0, None, None, None, name, len(name))
    return name.value
