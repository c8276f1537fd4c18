"""Headless Chromium for the tests of the console. A tab fails its test for any fault of a page."""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

from tests.support.programs import library, node_package, program
from tests.support.server.http import PATIENCE_S

if TYPE_CHECKING:
    from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, ViewportSize

DESKTOP: ViewportSize = {"width": 1440, "height": 900}
PHONE: ViewportSize = {"width": 390, "height": 844}
TAB_STOPS_MAX = 80
_FLAGS = (
    "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-lcd-text",
)  # fmt: skip
_REFUSAL = re.compile(r"Failed to load resource: the server responded with a status of 4\d\d")
_RUN_AXE = """async () => {
  const { violations } = await axe.run({ preload: false, resultTypes: ["violations"] });
  return violations.flatMap((rule) => rule.nodes.map((node) => `${rule.id}: ${node.html}`));
}"""
_OVERFLOW = """[document.documentElement, ...document.querySelectorAll("main, dialog[open]")]
  .filter((part) => part.scrollWidth > part.clientWidth).map((part) => part.tagName)"""


@contextmanager
def chromium() -> Iterator[Browser]:
    """Start the machine's Chromium. Until it ends, this thread cannot run an asyncio loop."""
    path = program("chromium", "chromium-browser", "google-chrome")
    with (
        library("playwright.sync_api").sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=path, args=_FLAGS)) as browser,
    ):
        yield browser


@cache
def _axe() -> str:
    return (node_package("axe-core") / "axe.min.js").read_text("utf-8")


class Tab:
    """A user of the console at `root`. With `by_keyboard`, the user has no pointer."""

    def __init__(self, page: Page, root: str, *, by_keyboard: bool) -> None:
        self.page, self.root, self.by_keyboard = page, root, by_keyboard
        self.faults: list[str] = []
        """Policy violations, script errors, failed files, and requests outside the console."""
        page.on("console", self._logged)
        page.on("pageerror", lambda error: self.faults.append(f"script error: {error}"))
        page.on("request", lambda request: self._requested(request.url))

    def _logged(self, message: ConsoleMessage) -> None:
        # Chromium logs each status above 399. For a page, that is an answer and not a fault.
        is_answer = _REFUSAL.match(message.text) and "/static/" not in message.location["url"]
        if message.type == "error" and not is_answer:
            self.faults.append(f"{message.text} ({message.location['url']})")

    def _requested(self, address: str) -> None:
        if not address.startswith(f"{self.root}/"):
            self.faults.append(f"request outside the console: {address}")

    def check_faults(self) -> None:
        faults, self.faults = self.faults, []
        assert not faults, "\n".join(faults)

    def open(self, address: str) -> int:
        """Go to an address below the root, and return the status."""
        response = self.page.goto(self.root + address)
        assert response is not None
        return response.status

    def log_in(self, token: str) -> None:
        self.open("/")
        self.fill("Access token", token)
        self.press("Log in")
        self.see(".app")

    def see(self, selector: str, text: str | None = None) -> Locator:
        """Wait until an element is visible, and its page has loaded."""
        found = self.page.locator(selector, has_text=text).locator("visible=true").first
        found.wait_for()
        self.page.wait_for_load_state()
        return found

    def _front(self) -> Locator:
        return self.page.locator("dialog[open], body:not(:has(dialog[open]))")

    def press(self, name: str, within: str = ":scope") -> None:
        """Use the link or the button with this accessible name."""
        part = self._front().locator(within)
        link, button = (part.get_by_role(r, name=name, exact=True) for r in ("link", "button"))
        self.use(link.or_(button).last)

    def use(self, control: Locator) -> None:
        if self.by_keyboard:
            self._tab_to(control)
            self.page.keyboard.press("Enter")
        else:
            control.click()

    def fill(self, label: str, text: str) -> None:
        field = self._front().get_by_label(label, exact=True)
        if self.by_keyboard:
            self._tab_to(field)
            self.page.keyboard.press("ControlOrMeta+a")
            self.page.keyboard.insert_text(text)
        else:
            field.fill(text)

    def _tab_to(self, control: Locator) -> None:
        for _ in range(TAB_STOPS_MAX):
            if control.evaluate("(control) => control === document.activeElement"):
                return
            self.page.keyboard.press("Tab")
        raise AssertionError(f"{TAB_STOPS_MAX} presses of Tab do not reach {control}")

    def overflow(self) -> list[str]:
        """Return the parts of the page that scroll horizontally."""
        return self.page.evaluate(_OVERFLOW)

    def findings(self) -> list[str]:
        """Return what axe-core finds. The debugger injects it, so the policy stays in force."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(f"() => {{ {_axe()} }}")
        return self.page.evaluate(_RUN_AXE)


@contextmanager
def tab(browser: Browser, root: str, *, by_keyboard: bool = False, **context: Any) -> Iterator[Tab]:
    """Open a tab without cookies. `context` has the options of Playwright's `new_context`."""
    options: Any = {"viewport": DESKTOP, "reduced_motion": "reduce"} | context
    with closing(browser.new_context(**options)) as profile:
        profile.set_default_timeout(PATIENCE_S * 1000)
        found = Tab(profile.new_page(), root, by_keyboard=by_keyboard)
        yield found
        found.check_faults()
