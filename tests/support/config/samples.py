"""One value for each setting, found from the table: a new setting needs no line here."""

import json
from typing import Any

from pyesdb.config import text
from pyesdb.config.settings import SETTINGS, select_settings
from pyesdb.model.errors import InvalidConfig

WORDS: dict[text.Kind, tuple[str, ...]] = {
    "duration": ("1h", "20s"),
    "size": ("2kB", "20MB"),
    "int": ("7", "8", "3"),
    "list": ("a, b",),
    "text": ("some words",),
}


def word(name: str) -> str:
    """A text for a setting that is allowed and not its default."""
    for found in (*reversed(text.list_choices(name)), *WORDS.get(text.KINDS[name], ())):
        try:
            if SETTINGS[name].check(text.parse(name, found)) != SETTINGS[name].default:
                return found
        except InvalidConfig:
            continue
    raise AssertionError(f"no sample fits the setting {name}: add one to WORDS")


def stored(name: str) -> Any:
    """What that text is stored as."""
    return SETTINGS[name].check(text.parse(name, word(name)))


def toml(name: str) -> str:
    """The setting as a line of TOML; JSON is TOML for numbers, text and lists of text."""
    kept = word(name) if text.KINDS[name] == "duration" else stored(name)
    return f"{name} = {json.dumps(kept)}\n"


NAMES = sorted(SETTINGS)
ANYWHERE = list(select_settings(is_cluster=False))
"""The settings of a store that need no cluster."""
