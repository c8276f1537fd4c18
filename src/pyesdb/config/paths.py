"""Expands the paths that users write in variables, options and settings files."""

import os


def expand_home(path: str) -> str:
    """Expand `~` to the home directory, like a shell.

    Early releases used `~` as a plain name. A directory named `~` is still used if the path exists
    there, and not in the home directory. Text after a `{` is a placeholder that is replaced later.
    """
    expanded = os.path.expanduser(path)
    literal_dir, home_dir = (os.path.dirname(text.partition("{")[0]) for text in (path, expanded))
    return path if os.path.isdir(literal_dir) and not os.path.isdir(home_dir) else expanded
