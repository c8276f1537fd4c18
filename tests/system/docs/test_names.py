"""The manual's code uses only names that exist, also in the blocks that no test runs."""

import inspect
import re
from importlib.util import find_spec
from pathlib import Path

import pyesdb

ROOT = Path(__file__).parents[3]


def python_blocks() -> list[tuple[Path, str]]:
    fence = re.compile(r"```\{?(?:code-block\} )?python\n(.*?)```", re.DOTALL)
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [(page, block) for page in pages for block in fence.findall(page.read_text())]


def test_every_name_in_the_docs_exists() -> None:
    missing = set()
    methods = {
        "db": {n for n, _ in inspect.getmembers(pyesdb.Database)},
        "store": {n for n, _ in inspect.getmembers(pyesdb.Store)},
    }
    blocks = python_blocks()
    assert len(blocks) > 5
    for page, block in blocks:
        for name in re.findall(r"\bpyesdb\.([A-Za-z_]\w*)", block):
            is_module = find_spec(f"pyesdb.{name}") is not None
            if not is_module and not hasattr(pyesdb, name) and name != "toml":  # a file's name
                missing.add((page.name, f"pyesdb.{name}"))
        for owner, known in methods.items():
            for name in re.findall(rf"\b{owner}\.([a-z]\w*)\(", block):
                if name not in known:
                    missing.add((page.name, f"{owner}.{name}"))
    assert missing == set()
