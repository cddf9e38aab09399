"""Drives the console in Chromium, and watches for errors and for requests that it must not make."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cloud import Server
from rig.waiting import until
from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.keys import Keys

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--hide-scrollbars",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]

# Runs before the page's own scripts. It records violations of the content security policy, and every response.
RECORDER = """
addEventListener("securitypolicyviolation", (event) => console.error("CSP violation", event.violatedDirective));
window.responses = [];
const realFetch = window.fetch;
window.fetch = async (...args) => {
  const response = await realFetch(...args);
  window.responses.push(await response.clone().text());
  return response;
};
"""


class Browser:
    def __init__(self, driver: webdriver.Chrome, screenshots: Path) -> None:
        self.driver, self.screenshots = driver, screenshots
        self.server: Server | None = None
        driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": RECORDER})
        self.resize(1360, 860)
        self.prefer("light")

    def run(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def resize(self, width: int, height: int, scale: float = 1) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def prefer(self, scheme: str) -> None:
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def open(self, server: Server, page: str, *expected: str) -> None:
        """Loads a page anew, and waits until it shows each expected text."""
        self.driver.get("about:blank")
        self.check_logs()
        self.server = server
        self.driver.get(f"{server.console}#/{page}")
        until(f"{page} has loaded", lambda: self.texts("h1"))
        self.wait_for(*expected)

    def unlock(self, server: Server) -> None:
        self.open(server, "unlock")
        if self.texts("#token"):
            self.run("document.getElementById('token').focus()")
            self.press(server.token, Keys.ENTER)
        self.wait_for("Unlocked.")

    def texts(self, selector: str) -> list[str]:
        script = "return [...document.querySelectorAll(arguments[0])].map((it) => it.innerText ?? it.textContent)"
        return list(self.run(script, selector))

    def wait_for(self, *expected: str) -> None:
        for text in expected:
            until(f"the page shows {text!r}", lambda text=text: text in self.texts("body")[0])

    def wait_for_update(self) -> None:
        """Waits until the page has begun its second update from now, so that it has shown the first."""
        script = "return responses.filter((text) => text.includes('\"authorized\"')).length"
        wanted = self.run(script) + 2
        until("the page has updated itself", lambda: self.run(script) >= wanted)

    def press(self, *keys: str) -> None:
        webdriver.ActionChains(self.driver).send_keys(*keys).perform()

    def focused(self) -> str:
        """Returns the ID or the text of the focused element."""
        return str(self.run("return document.activeElement.id || document.activeElement.innerText"))

    def tab_to(self, target: str) -> None:
        """Presses Tab until `target` has the focus. Each element on the way must show that it has the focus."""
        for _ in range(80):
            self.press(Keys.TAB)
            outline = "const it = document.activeElement; return it === document.body || getComputedStyle(it).outline"
            assert "none" not in str(self.run(outline)), f"the focus on {self.focused()!r} is invisible"
            if self.focused() == target:
                return
        raise AssertionError(f"Tab does not reach {target!r}")

    def assert_fits(self) -> None:
        overflow = self.run("return document.documentElement.scrollWidth - document.documentElement.clientWidth")
        assert overflow <= 0, f"{self.driver.current_url} is {overflow} px wider than the window"

    def assert_tables_fit(self) -> None:
        """Fails if a table must be scrolled sideways, which only a narrow window may require."""
        script = "return [...document.querySelectorAll('.scroll')].map((it) => it.scrollWidth - it.clientWidth)"
        hidden = self.run(script)
        assert not any(hidden), f"{hidden} px of the tables on {self.driver.current_url} are out of sight"

    def screenshot(self, name: str) -> None:
        self.driver.save_screenshot(self.screenshots / f"{name}.png")

    def check_logs(self, allow_failed_requests: bool = False) -> None:
        """Fails if the page has logged an error, written to a server, asked another one, or put the token in a URL."""
        errors = [entry for entry in self.driver.get_log("browser") if entry["level"] in ("SEVERE", "WARNING")]
        errors = [entry for entry in errors if not (allow_failed_requests and entry["source"] == "network")]
        assert not errors, errors
        for entry in self.driver.get_log("performance"):
            event = json.loads(entry["message"])["message"]
            if event["method"] == "Network.requestWillBeSent" and event["params"]["documentURL"].startswith("http"):
                request = event["params"]["request"]
                assert self.server and request["url"].startswith(self.server.console), request["url"]
                assert request["method"] == "GET", request
                assert self.server.token not in request["url"] + request.get("urlFragment", "")


@contextmanager
def running_browser(profile: Path, screenshots: Path) -> Iterator[Browser]:
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or "chromium"
    # Chromium does not start as root with its sandbox.
    for flag in [*FLAGS, f"--user-data-dir={profile}", *["--no-sandbox"] * (os.geteuid() == 0)]:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    with webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver"))) as driver:
        try:
            yield Browser(driver, screenshots)
        except BaseException:
            driver.save_screenshot(screenshots / "failure.png")
            raise
