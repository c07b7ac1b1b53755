"""Chromium, and the base of the tests that use it."""

import atexit
import functools
import shutil
import unittest
from pathlib import Path

from members import until
from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

from .servers import ConsoleMachine


@functools.cache
def chromium() -> webdriver.Chrome:
    """One browser serves all tests. Each server has its own port, so their pages share nothing."""
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or "chromium"
    options.accept_insecure_certs = True
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    for flag in (
        "--headless",
        # The sandbox does not start as root.
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--disable-gpu",
        "--no-proxy-server",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        "--window-size=1280,900",
    ):
        options.add_argument(flag)
    driver = webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver")))
    atexit.register(driver.quit)
    return driver


class PageTest(unittest.TestCase):
    """A test also fails if a script throws an error, or the content policy refuses something."""

    def setUp(self) -> None:
        self.machine = self.enterContext(ConsoleMachine())
        self.driver = chromium()

    def tearDown(self) -> None:
        self.driver.get("about:blank")
        log = self.driver.execute("getLog", {"type": "browser"})["value"]
        self.assertEqual([entry for entry in log if entry["source"] != "network"], [])

    def allow_downloads(self) -> Path:
        """Returns the folder in which the browser saves files."""
        folder = self.machine.folder / "downloads"
        self.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(folder)})
        return folder

    def texts(self, selector: str) -> list[str]:
        """The visible text of each match, with single spaces."""
        script = "return [...document.querySelectorAll(arguments[0])].map((element) => element.innerText)"
        return [" ".join(text.split()) for text in self.driver.execute_script(script, selector)]

    def see(self, text: str, selector: str = "body") -> None:
        try:
            until(f"{text!r} in {selector}", lambda: any(text in shown for shown in self.texts(selector)))
        except AssertionError as error:
            error.add_note(f"the page shows {self.texts('body')}")
            raise

    def see_all(self, texts: list[str], selector: str) -> None:
        try:
            until(f"{texts} in {selector}", lambda: self.texts(selector) == texts)
        except AssertionError as error:
            error.add_note(f"it has {self.texts(selector)}")
            raise

    def find(self, selector: str) -> WebElement:
        return until(selector, lambda: self.driver.find_elements(By.CSS_SELECTOR, selector))[0]

    def click(self, label: str, selector: str = "a, button") -> None:
        """Clicks the first match whose text begins with the label."""
        script = "return [...document.querySelectorAll(arguments[0])].find((e) => e.innerText.startsWith(arguments[1]))"

        def attempt() -> bool:
            element = self.driver.execute_script(script, selector, label)
            try:
                return element is not None and element.click() is None
            except StaleElementReferenceException:
                return False

        until(f"{label!r} to click", attempt)

    def type(self, selector: str, text: str) -> None:
        field = self.find(selector)
        field.clear()
        field.send_keys(text)

    def log_in(self, user: str, password: str) -> None:
        self.type("[name=user]", user)
        self.type("[name=password]", password)
        self.click("Log in")

    def confirm(self, verb: str) -> None:
        self.click(verb, "dialog button")
        self.see_all([], "dialog")
