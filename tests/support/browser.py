"""Drive the web UI in this machine's headless Chromium with Playwright."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.support.processes import REPO, Api, eventually

AXE = REPO / "tests/e2e/node_client/node_modules/axe-core/axe.min.js"
PATIENCE_MS = 60_000


class ApiWithToken(Api):
    def __init__(self, api: Api, token: str) -> None:
        super().__init__(api.host, api.port)
        self._token = token

    def request(self, method: str, path: str, body: Any = None, *, timeout_s: float = 10.0) -> Any:
        return super().request(method, f"{path}{'&' if '?' in path else '?'}token={self._token}", body, timeout_s=60)


@contextmanager
def chromium(*more_flags: str) -> Iterator[Any]:
    api = pytest.importorskip("playwright.sync_api", reason="Playwright is not installed: pip install -e '.[lab]'")
    program = shutil.which("chromium") or pytest.skip("Chromium is not installed: apt-get install chromium")
    # Without a graphics card, Chromium would emulate one.
    flags = ["--disable-gpu", "--no-proxy-server", *more_flags]
    with api.sync_playwright() as driver, driver.chromium.launch(executable_path=program, args=flags) as browser:
        yield browser


class Visit:
    """One tab of a reader of its own. `faults`: exceptions, and whatever the Content-Security-Policy refused."""

    def __init__(self, browser: Any, address: str, token: str = "", **options: Any) -> None:
        self.origin = f"http://{address}"
        self.context = browser.new_context(viewport={"width": 1360, "height": 860}, **options)
        self.context.set_default_timeout(PATIENCE_MS)
        self.context.add_init_script(f"if (location.host) sessionStorage.token ??= {json.dumps(token)}")
        self.page = page = self.context.new_page()
        self.faults: list[str] = []
        self.accessor = ""  # of the token, for tests that revoke it
        page.on("pageerror", lambda error: self.faults.append(f"{page.url}: {error.stack}"))
        page.on("console", self._said)
        page.on("dialog", lambda dialog: dialog.accept())

    def _said(self, message: Any) -> None:
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.faults.append(message.text)

    def open(self, view: str, *texts: str) -> None:
        """As by a link of the page, once that is there. Waits for the texts, and until nothing is being loaded."""
        if self.page.url.startswith(self.origin):
            self.page.evaluate("async (to) => (await import('/ui/address.js')).go(to)", f"/ui/{view}")
        else:
            self.page.goto(f"{self.origin}/ui/{view}")
        self.page.locator("h1").wait_for()
        self.sees(*texts)
        self.page.locator("[aria-busy=true]").first.wait_for(state="detached")

    def sees(self, *texts: str, within: str = "main") -> None:
        """Wait until one matching element contains all the texts."""
        found = self.page.locator(within)
        for text in texts:
            found = found.filter(has_text=text)
        try:
            found.first.wait_for()
        except Exception:
            raise AssertionError(f"no {texts} in: {self.page.inner_text('body')[:3000]} {self.faults}") from None

    def field(self, label: str) -> Any:
        return self.page.get_by_label(label, exact=True)

    def press(self, name: str) -> None:
        """By the keyboard: an answer that comes may move the button from under a pointer."""
        self.page.get_by_role("button", name=name, exact=True, disabled=False).last.press("Enter")

    def confirm(self) -> str:
        """Agree to the open confirmation, and return its text."""
        button = self.page.locator(".confirm .primary:enabled")
        button.wait_for()
        question = str(self.page.inner_text(".confirm"))
        button.press("Enter")
        return question

    def command(self, action: str) -> str:
        """Return the command that `Copy as CLI` gives."""
        group = self.page.get_by_role("group", name=action, exact=True).first
        group.get_by_role("button", name="as CLI", disabled=False).press("Enter")
        return str(group.locator("pre").text_content())

    @contextmanager
    def holding(self, url: str) -> Iterator[None]:
        """Delay the requests that match the glob `url` until the block ends. There must be at least one."""
        held: list[Any] = []
        self.page.route(url, lambda route: held.append(route))
        yield
        eventually(f"a request to {url}", lambda: self.page.title() and held)  # `title` lets Playwright run handlers
        for route in held:
            route.continue_()
        self.page.unroute(url)

    def violations(self) -> list[str]:
        """Return axe-core's violations. A scan takes many steps, so it is valid only if the page did not change
        meanwhile.
        """
        if not AXE.exists():
            pytest.skip("axe-core is not installed: npm ci --prefix tests/e2e/node_client")
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE.read_text())
        options = {"resultTypes": ["violations"], "preload": False}
        for _ in range(5):
            before = self.page.content()
            found = self.page.evaluate("async (options) => (await axe.run(options)).violations", options)
            if not found or self.page.content() == before:
                break
        return [f"{one['id']}: {node['html']} {node['failureSummary']}" for one in found for node in one["nodes"][:2]]

    def is_wider_than_the_window(self) -> bool:
        return bool(self.page.evaluate("document.documentElement.scrollWidth > innerWidth"))
