"""The commands that a page tells its reader to type."""

import re
import shlex
from pathlib import Path

HOWTO = Path(__file__).parents[3] / "docs" / "howto"


BLOCK = re.compile(r"^```(?:text|ini)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


COMMAND = re.compile(
    r"^(?:.*[ =/])?pyesdb ((?:serve|store|access|append|tail|top|cluster|import)\b.*)$",
    re.MULTILINE,
)


def typed(page: Path) -> list[list[str]]:
    """The command lines of `pyesdb` on a page, without pipes and redirections."""
    text = page.read_text("utf-8").replace("\\\n", " ")
    found = [line for block in BLOCK.findall(text) for line in COMMAND.findall(block)]
    return [shlex.split(re.split(r" [|>] ", line)[0]) for line in found]
