"""Drives Chromium through the WebDriver protocol."""

import base64
import contextlib
import http.client
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from servers import free_port, process

PATIENCE_S = 40


def eventually(what: Callable[[], str] | str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {PATIENCE_S} s: {what() if callable(what) else what}"
        time.sleep(0.1)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Browser:
    """One tab. Its screenshots go to `folder`."""

    def __init__(self, port: int, folder: Path) -> None:
        self.port = port
        self.folder = folder
        self.session = "/session"

    def ask(self, path: str, method: str = "POST", **body: object) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)
        connection.request(method, self.session + path, json.dumps(body) if method == "POST" else None)
        answer = connection.getresponse()
        value = json.load(answer)["value"]
        assert answer.status == 200, f"{path} {body}: {value}"
        return value

    def open(self, url: str) -> None:
        self.ask("/url", url=url)

    def evaluate(self, script: str, *args: object) -> Any:
        return self.ask("/execute/sync", script=script, args=args)

    def click(self, selector: str) -> None:
        self.ask(f"{self.element(selector)}/click")

    def type(self, selector: str, text: str) -> None:
        self.ask(f"{self.element(selector)}/value", text=text)

    def element(self, selector: str) -> str:
        [name] = self.ask("/element", using="css selector", value=selector).values()
        return f"/element/{name}"

    def text(self, selector: str) -> str:
        """What the reader sees of the element. Empty if it is hidden or missing."""
        script = "const element = document.querySelector(arguments[0]); return element?.checkVisibility() ? element.innerText : ''"
        return str(self.evaluate(script, selector))

    def must_show(self, selector: str, *texts: str, meanwhile: Callable[[], object] = lambda: None) -> None:
        def is_shown() -> bool:
            meanwhile()
            shown = self.text(selector)
            return all(text in shown for text in texts)

        eventually(lambda: f"{selector} shows {texts}. The page has:\n{self.text('body')}", is_shown)

    def await_polls(self, count: int) -> None:
        """Returns when the page has had so many more answers."""
        self.evaluate("performance.clearResourceTimings()")
        script = "return performance.getEntriesByName(new URL('console.json', location)).length"
        eventually("the page polls", lambda: self.evaluate(script) >= count)

    def must_fit(self, name: str, width: int, scheme: str = "light") -> None:
        """Takes a screenshot. Nothing may be wider than the window or its card, and the text has to be light in the dark."""
        size = {"width": width, "height": 1500, "deviceScaleFactor": 1, "mobile": False}
        self.ask("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.ask("/goog/cdp/execute", cmd="Emulation.setEmulatedMedia", params={"features": features})
        (self.folder / f"{name}-{width}-{scheme}.png").write_bytes(base64.b64decode(self.ask("/screenshot", "GET")))
        assert self.evaluate("return document.documentElement.scrollWidth") <= width
        overflowing = "return [...document.querySelectorAll('section')].filter(card => card.scrollWidth > card.clientWidth).map(card => card.innerText)"
        assert not self.evaluate(overflowing), self.evaluate(overflowing)
        assert self.evaluate("return getComputedStyle(document.body).color.match(/[0-9]+/)[0] > 128") == (scheme == "dark")


@contextlib.contextmanager
def browser(folder: Path) -> Iterator[Browser]:
    """A browser. At the end, no script of its pages may have failed, or broken the Content-Security-Policy."""
    folder.mkdir(parents=True, exist_ok=True)
    # No name resolves, so the page has to work without the internet.
    flags = ["--headless", "--disable-gpu", "--disable-component-update", "--no-proxy-server"]
    flags.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    if os.geteuid() == 0:
        flags.append("--no-sandbox")
    tab = Browser(free_port(), folder)
    with process(["chromedriver", f"--port={tab.port}"], stdout=subprocess.DEVNULL):
        eventually("chromedriver listens", lambda: listens(tab.port))
        options = {"acceptInsecureCerts": True, "goog:chromeOptions": {"args": flags}}
        tab.session += "/" + tab.ask("", capabilities={"alwaysMatch": options})["sessionId"]
        try:
            yield tab
            errors = [entry for entry in tab.ask("/se/log", type="browser") if entry["level"] == "SEVERE"]
            # Refusals of the data are part of the tests.
            assert all("console.json - Failed to load" in error["message"] for error in errors), errors
        finally:
            tab.ask("", "DELETE")
