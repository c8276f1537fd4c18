"""A sample file with every setting, printed by `pyesdb config example`.

Invariant: every setting is commented out. Users remove the "#" in front of those that they need.
"""

import json
from collections.abc import Iterator

from pyesdb.config import text
from pyesdb.config.settings import SETTINGS, Setting

_HEAD = """\
# Settings for pyesdb.open(config="pyesdb.toml"), or the file that PYESDB_CONFIG names.
# Remove the "#" in front of a line to use it. Durations: seconds, or "15min",
# "30d"; sizes: bytes, or "10MB".
# Settings of stores apply to new stores; existing ones keep theirs.
# The exception is raft_group, which also applies to a cluster's existing stores.
"""
_EXAMPLES_BY_KIND = {
    "duration": '"30d"',
    "size": '"10GB"',
    "int": "1000000",
    "list": "[]",
    "text": '""',
}
_EXAMPLES = {"backup_to": '"/srv/backups"', "replicas": "3"}
_UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that divides it, such as "15min", or else seconds."""
    for size, unit in _UNITS:
        if seconds >= size and seconds % size == 0:
            return f"{seconds // size:.0f}{unit}"
    return f"{seconds:g}s"


def format_default(setting: Setting) -> str:
    """The default of a setting in TOML (and JSON); "" if there is none."""
    if setting.default is None:
        return ""
    value = setting.default
    if text.KINDS[setting.name] == "duration":
        value = format_duration(value)
    return json.dumps(value)


def _render_settings() -> Iterator[str]:
    for setting in SETTINGS.values():
        yield f"# {setting.about}"
        value = format_default(setting)
        if value:
            yield f"#{setting.name} = {value}\n"
        else:
            example = _EXAMPLES.get(setting.name) or _EXAMPLES_BY_KIND[text.KINDS[setting.name]]
            yield f"#{setting.name} = {example}  # no default\n"


def render_sample() -> str:
    """The text of the file, with every setting commented out."""
    return "\n".join([_HEAD, *_render_settings()])
