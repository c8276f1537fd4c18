"""Makes Wine as strict as Windows: a directory that contains an open file cannot be renamed.

`make windows` installs this module, so every Python process of the tests loads it. Wine itself
refuses to rename or delete an open file. The last lines supply what Wine and its Python lack.
"""

import _winapi
import builtins
import ctypes
import os
import sys
import types
from ctypes import wintypes

_GENERIC_READ, _OPEN_EXISTING = 0x80000000, 3
_ACCESS_DENIED, _SHARING_VIOLATION = 5, 32

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateFileW.restype = ctypes.c_ssize_t


def _is_open(path: str) -> bool:
    """Whether any process has the file open: then it cannot be opened without sharing."""
    handle = _kernel.CreateFileW(
        path, wintypes.DWORD(_GENERIC_READ), 0, None, _OPEN_EXISTING, 0, None
    )
    if handle == -1:
        return ctypes.get_last_error() == _SHARING_VIOLATION
    _kernel.CloseHandle(wintypes.HANDLE(handle))
    return False


def _refuse_renames(event: str, arguments: tuple) -> None:
    if event == "os.rename":
        source = os.fsdecode(arguments[0])
        for folder, _, names in os.walk(source):
            for name in names:
                if _is_open(os.path.join(folder, name)):
                    raise OSError(0, f"Access is denied: {name} is open", source, _ACCESS_DENIED)


sys.addaudithook(_refuse_renames)
# Wine 8 lacks this function, and ends a process that calls it. Without it, shutil copies in Python.
del _winapi.CopyFile2
# The same happens when `platform` asks WMI. Without this module, it uses older calls.
sys.modules["_wmi"] = None
# Delete this once tools/install-windows.sh gets Python 3.15. PyESDB makes only empty frozendicts.
if not hasattr(builtins, "frozendict"):
    builtins.frozendict = lambda: types.MappingProxyType({})
    builtins.sentinel = lambda name: type("sentinel", (), {"__repr__": lambda _: name})()
    types.LazyImportType = type("LazyImportType", (), {})
