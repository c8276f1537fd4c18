"""Starts the live demo of an installed package, and fetches the console's pages and their files.

`try_wheel.py` runs it with the Python of the environment that has the wheel. It fails if something
is missing, or if a page, a script or the style sheet refers to another server.
"""

import html
import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urldefrag, urljoin, urlsplit
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from pyesdb.server.console.app import load_pages
from pyesdb.server.console.rendering import environment
from pyesdb.server.console.routes import PAGES

SOURCE = Path(__file__).parents[1] / "src" / "pyesdb" / "server" / "console"
REFERENCES = {
    "text/html": r'\b(?:href|src|data-load)="([^"]*)"',
    "image/svg+xml": r'\b(?:href|src)="([^"]*)"',
    "text/javascript": r'\b(?:import|from)[ (]"([^"]*)"',
    "text/css": r"""(?:url\(|@import )["']?([^"')]*)""",
}
STORE = "airline-ua"
UNLINKED = ("/snapshot", "/snapshot/data", "/sql/download", "/progress")
"""The demo has no snapshots. The other two need the result of a statement, or a running job."""


def crawl(link: str) -> set[str]:
    """Follow the links from the login link, once for each path. Return the paths."""
    opener = build_opener(ProxyHandler({}), HTTPCookieProcessor())
    root, waiting, paths = urljoin(link, "/"), [link], set[str]()
    opener.addheaders = [("Referer", root)]
    while waiting:
        with opener.open(waiting.pop(), timeout=60) as response:
            address, pattern = response.url, REFERENCES.get(response.headers.get_content_type())
            body = response.read()
        assert urlsplit(address).path != "/login", "the link has not logged in"
        assert b'class="error" role="alert">' not in body, f"{address} shows an error"
        for reference in re.findall(pattern, body.decode()) if pattern else ():
            target = urldefrag(urljoin(address, html.unescape(reference))).url
            assert target.startswith(root), f"{address} refers to {target}"
            path = urlsplit(target).path
            is_other_store = path.startswith("/stores/") and path.split("/")[2] != STORE
            if path not in paths and not is_other_store and not path.startswith("/api/"):
                paths.add(path)
                waiting.append(target)
        if address == f"{root}stores/{STORE}":
            waiting.append(f"{address}?event=1")
    return paths


def main() -> None:
    """Raise an error if the installed console is incomplete."""
    templates = sorted(file.name for file in (SOURCE / "templates").iterdir())
    assert environment().list_templates() == templates
    command = [Path(sys.executable).with_name("pyesdb"), "demo", "--live", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as demo:
        assert demo.stdout is not None
        try:
            paths = crawl(json.loads(demo.stdout.readline())["url"])
        finally:
            demo.terminate()
    load_pages()
    pages = {path.format(store=STORE) for path in PAGES if not path.endswith(UNLINKED)}
    assert pages <= paths, f"no link leads to {pages - paths}"
    files = {path.rpartition("/")[2] for path in paths if path.startswith("/static/")}
    assert files == {file.name for file in (SOURCE / "static").iterdir()}, files
    print(f"console: {len(paths) - len(files)} pages and {len(files)} files, all from the wheel")


if __name__ == "__main__":
    main()
