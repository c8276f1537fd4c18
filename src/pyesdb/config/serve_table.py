"""The table `[serve]` of a settings file, which holds options of `pyesdb serve`.

Paths are relative to the file's folder, so the folder can be copied to another machine.
"""

import os
from collections.abc import Mapping
from typing import Any, Literal, cast

from pyesdb.config.mistyped_addresses import looks_like_an_address
from pyesdb.config.paths import expand_home
from pyesdb.config.settings import SETTINGS, explain_unknown
from pyesdb.model.errors import InvalidConfig

SERVE = "serve"
LOG_LEVELS = "debug", "info", "warning", "error"

Kind = Literal["path", "text", "list of text", "port", "int", "bool", "log format", "log level"]

KINDS: dict[str, Kind] = {
    "data": "path",
    "host": "text",
    "port": "port",
    "tls_cert": "path",
    "tls_key": "path",
    "tls_ca": "path",
    "name": "list of text",
    "allow_origin": "list of text",
    "insecure": "bool",
    "open": "bool",
    "processes": "int",
    "log": "log format",
    "log_level": "log level",
    "database": "text",
    "admin_token_file": "path",
    "cluster": "text",
    "node": "text",
    "nodes": "text",
    "zone": "text",
    "replicas": "int",
    "cluster_secret_file": "path",
}
"""The keys of the table. Each has the name of its option, with underscores."""

_EXPECTED: dict[Kind, str] = {
    "path": "a path in quotes",
    "text": "text in quotes, and not empty",
    "list of text": 'a list such as ["a", "b"]',
    "port": "a number from 0 to 65535",
    "int": "a whole number",
    "bool": "true or false",
    "log format": '"text" or "json"',
    "log level": '"debug", "info", "warning" or "error"',
}


def check_serve_table(table: Mapping[str, Any], origin: str, folder: str) -> dict[str, Any]:
    """Check the table, and join its relative paths to `folder`. Raises InvalidConfig."""
    options: dict[str, object] = {}
    for name, value in table.items():
        if name not in KINDS:
            misplaced = f"{name} is not a key of this table. Move its line above [{SERVE}]."
            reason = misplaced if name in SETTINGS else explain_unknown(name, KINDS)
            raise InvalidConfig(f"{origin}, [{SERVE}]: {reason}")
        kind = KINDS[name]
        if not _is_valid(kind, value):  # the value may be a misplaced secret, so it is not shown
            raise InvalidConfig(f"{origin}: {SERVE}.{name} must be {_EXPECTED[kind]}.")
        options[name] = os.path.join(folder, expand_home(value)) if kind == "path" else value
    return options


def _is_valid(kind: Kind, value: object) -> bool:
    match kind:
        case "path":
            return _is_valid("text", value) and not looks_like_an_address(str(value))
        case "text":
            return isinstance(value, str) and value != "" and "\0" not in value
        case "list of text":
            items = cast("list[object]", value)
            return isinstance(value, list) and all(_is_valid("text", item) for item in items)
        case "port":
            return type(value) is int and 0 <= value < 1 << 16
        case "int":
            return type(value) is int and value >= 0
        case "bool":
            return isinstance(value, bool)
        case "log format":
            return value in ("text", "json")
        case "log level":
            return value in LOG_LEVELS
