"""Paths as users write them in variables, options and settings files."""

import os


def expand_home(path: str) -> str:
    """Expand `~` to the home directory, like a shell.

    Early releases used `~` as a plain name. Such a directory is still used if it exists and the
    home directory has no such path. Text after a `{` is a placeholder that is replaced later.
    """
    expanded = os.path.expanduser(path)
    literal_dir, home_dir = (os.path.dirname(text.partition("{")[0]) for text in (path, expanded))
    return path if os.path.isdir(literal_dir) and not os.path.isdir(home_dir) else expanded
