"""Turns the README into the project's page on a package index, and checks that page.

An index has only the README's text, so links and pictures need absolute addresses. They name one
commit, and so keep working when the repository's files move.
"""

import re
from collections.abc import Collection
from html.parser import HTMLParser
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

from readme_renderer.markdown import render

_CODE = r"^(?P<fence>```+|~~~+)(?s:.*?)^(?P=fence)|(?P<ticks>`+)(?s:.+?)(?P=ticks)"
_RELATIVE = r"(?P<start>!\[[^\]]*\]\(|\]\()(?![A-Za-z][\w+.-]*:|[#/])(?P<target>[^)\s]+)"
_CODE_OR_RELATIVE = re.compile(f"{_CODE}|{_RELATIVE}", re.MULTILINE)


def list_bases(repository: str, commit: str) -> dict[str, str]:
    """Where GitHub serves a commit's files: as pages for links, and unchanged for pictures."""
    return {"link": f"{repository}/blob/{commit}/", "picture": f"{repository}/raw/{commit}/"}


def make_absolute(readme: str, bases: dict[str, str]) -> str:
    """Rewrites each relative `[text](target)` and `![text](target)` outside of code."""

    def replace(match: re.Match[str]) -> str:
        if not match["start"]:
            return match[0]
        base = bases["picture" if match["start"].startswith("!") else "link"]
        return match["start"] + base + match["target"].removeprefix("./")

    return _CODE_OR_RELATIVE.sub(replace, readme)


class Page(HTMLParser):
    """The addresses and anchors of a README, as the index's own renderer shows it."""

    def __init__(self, readme: str) -> None:
        super().__init__()
        self.addresses: list[tuple[str, str]] = []
        """Pairs of a kind, "link" or "picture", and an address."""
        self.anchors: set[str] = set()
        self.html = render(readme) or ""
        self.feed(self.html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Records an element's address and anchor."""
        attributes = {name: value or "" for name, value in attrs}
        if "id" in attributes:
            self.anchors.add(attributes["id"])
        if tag == "img":
            self.addresses.append(("picture", attributes.get("src", "")))
        elif tag == "a" and attributes.keys().isdisjoint({"id", "name"}):
            self.addresses.append(("link", attributes.get("href", "")))


def check_page(readme: str, bases: dict[str, str], files: Collection[str]) -> list[str]:
    """Lists what would be broken on the index. `files` are the paths that the commit has."""
    page = Page(readme)
    if not page.html.strip():
        return ["The README renders as an empty page."]
    paths = {str(path) for file in map(PurePosixPath, files) for path in (file, *file.parents)}
    problems: list[str] = []
    for kind, address in page.addresses:
        if not address:
            problems.append(f"The index removes the address of a {kind} in the README.")
        elif address.startswith("#"):
            if unquote(address[1:]) not in page.anchors:
                problems.append(f"The README has no heading for the {kind} {address}.")
        elif address.startswith(bases[kind]):
            path = unquote(urlsplit(address.removeprefix(bases[kind])).path).rstrip("/")
            if path not in paths:
                problems.append(f"The README has a {kind} to {path}, which the commit lacks.")
        elif not urlsplit(address).scheme:
            problems.append(
                f"The README's {kind} {address} stays relative. Write it as [text](path)."
            )
    return problems
