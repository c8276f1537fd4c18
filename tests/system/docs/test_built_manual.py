"""The manual as HTML: its sidebar, and the addresses that others link to."""

import posixpath
import re
from collections import Counter
from html.parser import HTMLParser
from pathlib import Path

import pytest

from tests.support.docs.built import built_manual
from tests.support.docs.examples import ROOT
from tests.support.programs import library
from tests.support.versions.fixtures import LATEST, Sources, sources

__all__ = ["sources"]

library("sphinx")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LINK = re.compile(r"docs/([\w/-]+)\.md(?:#([\w-]+))?")
"""A page of the manual, and perhaps its section, as files outside the manual name them."""
QUOTED_HEADING = re.compile(r'"([A-Z][\w ]+)" in the manual')
REDIRECT = re.compile(r'content="0; url=(?P<page>[\w./-]+)\.html#?(?P<section>[\w-]*)"')


class Sidebar(HTMLParser):
    """Counts the links of a page's sidebar by their depth. Only depth 1 shows at first."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.links = Counter[int]()
        self._depth = 0
        self.source = page.partition('<div class="sidebar-tree">')[2].partition("</div>")[0]
        self.feed(self.source)

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self._depth += tag == "ul"
        self.links[self._depth] += tag == "a"

    def handle_endtag(self, tag: str) -> None:
        self._depth -= tag == "ul"


def html_of(page: str) -> str:
    assert (ROOT / "docs" / f"{page}.md").exists(), page  # Sphinx keeps the HTML of a removed page
    return (built_manual() / f"{page}.html").read_text("utf-8")


def pages_in(docs: Path) -> set[str]:
    return {page.relative_to(docs).with_suffix("").as_posix() for page in docs.rglob("*.md")}


def text_outside_the_manual() -> str:
    files = [*ROOT.glob("*.md"), *ROOT.glob("benchmarks/*.md")]
    for folder in "src", "deploy", "examples":
        files += [
            file for file in (ROOT / folder).rglob("*") if file.suffix in {".py", ".md", ".html"}
        ]
    return "\n".join(file.read_text("utf-8") for file in files)


def test_the_first_sidebar_shows_at_most_30_entries_and_leads_to_every_page() -> None:
    sidebar = Sidebar(html_of("index"))
    assert "checked" not in sidebar.source, "a group is open"
    assert sidebar.links[1] + sidebar.source.count('class="caption"') <= 30
    assert sidebar.links.total() == len(pages_in(ROOT / "docs") - {"index"})


def test_code_has_a_copy_button() -> None:
    assert "copybutton.js" in html_of("tutorial")


def test_each_page_of_the_latest_release_keeps_its_address(sources: Sources) -> None:
    released = pages_in(sources(LATEST).parent / "docs")
    assert "howto/backup" in released
    for page in sorted(released - pages_in(ROOT / "docs")):
        old_file = built_manual() / f"{page}.html"
        redirect = REDIRECT.search(old_file.read_text("utf-8")) if old_file.exists() else None
        assert redirect, f"Add {page} to MOVED in docs/conf.py."
        new_page = posixpath.normpath(posixpath.join(posixpath.dirname(page), redirect["page"]))
        html = html_of(new_page)
        assert not redirect["section"] or f'id="{redirect["section"]}"' in html, page


def test_the_pages_and_sections_that_code_and_messages_name_exist() -> None:
    text = text_outside_the_manual()
    links = set(LINK.findall(text))
    assert links
    for page, anchor in sorted(links):
        html = html_of(page)
        assert not anchor or f'id="{anchor}"' in html, f"{page}#{anchor}"
    manual = "".join(page.read_text("utf-8") for page in (ROOT / "docs").rglob("*.md"))
    headings = set(QUOTED_HEADING.findall(text))
    assert headings
    assert [heading for heading in headings if f"# {heading}\n" not in manual] == []
