"""A browser without scripts, for tests of the console: it follows links and sends forms."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from html.parser import HTMLParser
from typing import Any

import httpx

from tests.support.server.http import http_client

_VOID = {"meta", "link", "img", "input", "hr", "br"}


@dataclass
class Element:
    tag: str
    attributes: dict[str, str]
    children: list[Element | str] = field(default_factory=list)

    def __getitem__(self, name: str) -> str:
        return self.attributes[name]

    @property
    def raw_text(self) -> str:
        return "".join(c if isinstance(c, str) else c.raw_text for c in self.children)

    @property
    def text(self) -> str:
        """The text, with single spaces."""
        return " ".join(self.raw_text.split())

    def all(self, what: str = "") -> list[Element]:
        """The elements inside that match "tag", ".class", "#id" or "[attribute]"; "" for all."""
        found: list[Element] = []
        for child in self.children:
            if isinstance(child, Element):
                found += [child] if child._matches(what) else []
                found += child.all(what)
        return found

    def one(self, what: str) -> Element:
        found = self.all(what)
        assert found, f"no {what} in: {self.text[:2000]}"
        return found[0]

    def link(self, text: str) -> str:
        """The address of the first link whose text begins with `text`."""
        found = [link["href"] for link in self.all("a") if link.text.startswith(text)]
        assert found, f"no link {text!r} in: {self.text[:2000]}"
        return found[0]

    def _matches(self, what: str) -> bool:
        match what[:1]:
            case ".":
                return what[1:] in self.attributes.get("class", "").split()
            case "#":
                return self.attributes.get("id") == what[1:]
            case "[":
                return what[1:-1] in self.attributes
            case _:
                return what in ("", self.tag)


class Page(Element, HTMLParser):
    """A parsed response. It refuses HTML whose tags are not balanced."""

    def __init__(self, response: httpx.Response) -> None:
        Element.__init__(self, "", {})
        HTMLParser.__init__(self)
        self.response, self.status = response, response.status_code
        self._open: list[Element] = [self]
        self.feed(response.text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        element = Element(tag, {name: value or "" for name, value in attrs})
        self._open[-1].children.append(element)
        if tag not in _VOID:
            self._open.append(element)

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop().tag == tag

    def handle_data(self, data: str) -> None:
        self._open[-1].children.append(data)

    @property
    def errors(self) -> list[str]:
        """The texts of the errors that the page shows."""
        return [error.text for error in self.all(".error") if "hidden" not in error.attributes]

    @property
    def codes(self) -> list[str]:
        """The codes of these errors, which the user does not see."""
        return [error["data-code"] for error in self.all("[data-code]")]


def fields_of(form: Element) -> dict[str, str]:
    """The values that a form sends if the user changes nothing."""
    found = {
        each["name"]: each.attributes.get("value", "on")
        for each in form.all("input")
        if each.attributes.get("type") != "checkbox" or "checked" in each.attributes
        if "value" in each.attributes or "checked" in each.attributes
    }
    found |= {area["name"]: area.raw_text.removeprefix("\n") for area in form.all("textarea")}
    for select in form.all("select"):
        found[select["name"]] = (select.all("[selected]") or select.all("option"))[0]["value"]
    return found


class Browser:
    """Keeps cookies, follows redirects, and sends its origin with forms and links."""

    def __init__(self, client: httpx.Client) -> None:
        self.client = client
        self.origin = f"{client.base_url.scheme}://{client.base_url.netloc.decode()}"
        client.headers["referer"] = f"{self.origin}/"

    def get(self, address: str, **parameters: Any) -> Page:
        return Page(self.client.get(address, params=parameters or None, follow_redirects=True))

    def post(self, address: str, fields: dict[str, str], origin: str | None = "own") -> Page:
        headers = {} if origin is None else {"origin": self.origin if origin == "own" else origin}
        return Page(self.client.post(address, data=fields, headers=headers, follow_redirects=True))

    def submit(self, page: Element, **values: str) -> Page:
        """Fill in and send a form, or the question of a page."""
        form = page if page.tag == "form" else page.one(".sheet")
        return self.post(form["action"], fields_of(form) | values)

    def confirm(self, page: Element, **values: str) -> Page:
        """Send a form again that has warned of a consequence, with its box ticked."""
        return self.submit(page, confirmed=page.one("#confirmed")["value"], **values)

    def act(self, address: str, /, **values: str) -> Page:
        """Open the question of an action, and answer it."""
        return self.submit(self.get(address), **values)


@contextmanager
def browser(port: int, token: str = "") -> Iterator[Browser]:
    """A browser for a server on loopback. With a token, it is logged in."""
    with http_client(port, path="") as client:
        found = Browser(client)
        if token:
            assert found.act("/login", token=token).all(".app")
        yield found
