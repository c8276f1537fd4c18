"""`StrictPath`: a path that never reports a file as missing because it cannot be examined.

Since Python 3.14, `Path.exists()` returns False after any error. But a store without permission or
on a failing disk is not missing: it must not be created again, or count as erased.
"""

import errno
import stat
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    _SystemPath = Path
else:
    _SystemPath = type(Path())  # before Python 3.12, `Path` itself cannot be subclassed

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)


class StrictPath(_SystemPath):
    """Raises OSError where `Path` did before Python 3.14. Paths derived from it are strict, too."""

    __slots__ = ()

    def exists(self, *, follow_symlinks: bool = True) -> bool:
        """Whether the path exists. Raises OSError if that is unknown."""
        return self._mode(follow_symlinks=follow_symlinks) != 0

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        """Whether the path is a directory. Raises OSError if that is unknown."""
        return stat.S_ISDIR(self._mode(follow_symlinks=follow_symlinks))

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        """Whether the path is a regular file. Raises OSError if that is unknown."""
        return stat.S_ISREG(self._mode(follow_symlinks=follow_symlinks))

    def _mode(self, *, follow_symlinks: bool) -> int:
        try:
            return self.stat(follow_symlinks=follow_symlinks).st_mode
        except OSError as error:
            if error.errno not in _MISSING:
                raise
        except ValueError:  # no file can have this name
            pass
        return 0
