"""Drives a headless Chromium through its debugging pipe."""

import base64
import contextlib
import json
import os
import subprocess
import time

from tests.unit.quiesce.cli.support import BROWSER

# Chromium reads commands from descriptor 3, and writes to descriptor 4.
WITH_PIPES = ("sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "-")
ALARMS = (
    "Page.javascriptDialogOpening",
    "Runtime.exceptionThrown",
    "Runtime.consoleAPICalled",
    "Log.entryAdded",  # It reports whatever the page's policy blocks.
)


class Browser:
    """One tab. `events` has all that the tab has reported since it opened its page."""

    def __init__(self, process):
        self._process = process
        self._unread = b""
        self._number = 0
        self._session = {}
        self._document = "document"
        self.events = []
        self._attach(self.call("Target.createTarget", url="about:blank")["targetId"])

    def _attach(self, target):
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def call(self, method, **params):
        self._number += 1
        request = {"id": self._number, "method": method, "params": params, **self._session}
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        self._process.stdin.flush()
        while (message := self._receive()).get("id") != self._number:
            self.events.append(message)
        assert "error" not in message, message
        return message["result"]

    def _receive(self):
        while b"\0" not in self._unread:
            data = self._process.stdout.read1()
            assert data, "Chromium has exited"
            self._unread += data
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def open(self, file, width=1280, scheme="light"):
        """Open a report, and wait until it has filled its table."""
        self.call("Page.navigate", url="about:blank")
        self.wait_for("!document.getElementById('position')")
        self.events.clear()
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.call("Emulation.setEmulatedMedia", features=features)
        self.call("Page.navigate", url=file.as_uri())
        self.wait_for("document.getElementById('position')?.textContent")

    def evaluate(self, expression):
        scoped = f"(document => ({expression}))({self._document})"
        result = self.call("Runtime.evaluate", expression=scoped, returnByValue=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    def wait_for(self, expression):
        while not self.evaluate(f"Boolean({expression})"):
            assert not [one for one in self.alarms() if "inline script" not in str(one)]
            time.sleep(0.05)

    def texts(self, selector):
        found = f"document.querySelectorAll({json.dumps(selector)})"
        return self.evaluate(f"[...{found}].map(one => one.textContent)")

    def click(self, selector):
        self.evaluate(f"document.querySelector({json.dumps(selector)}).click()")

    def search(self, text):
        self.evaluate("document.getElementById('search').select()")
        self.evaluate("document.getElementById('search').focus()")
        self.call("Input.insertText", text=text)

    def press(self, key, code):
        for kind in ("rawKeyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code)

    def click_at(self, x, y):
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def reload(self):
        self.evaluate("document.getElementById('position').id = 'old'")
        self.call("Page.reload")
        self.wait_for("document.getElementById('position')?.textContent")

    def show_conversations(self, button="#rollouts td button"):
        """Click a button, and return the titles of the conversations that it opens."""
        self.click(button)
        self.wait_for("document.querySelector('iframe')")
        self.wait_for("!document.querySelector('iframe:not([data-ready])')")
        frames = "[...document.querySelectorAll('iframe')]"
        return self.evaluate(f"{frames}.map(one => one.contentDocument.title)")

    def wait_until_closed(self):
        """Wait for the step back in the history too, which would cancel the next navigation."""
        self.wait_for("!document.querySelector('dialog[open], iframe')")
        self.wait_for("!location.hash.includes('open')")

    @contextlib.contextmanager
    def conversation(self):
        """Open the first conversation in the table, and evaluate in its frame meanwhile."""
        self.show_conversations()
        self._document = "document.querySelector('iframe').contentDocument"
        try:
            yield
        finally:
            self._document = "document"

    def alarms(self):
        """Return the dialogs, errors and requests that the page has caused."""
        return [
            event
            for event in self.events
            if event.get("method") in ALARMS
            or (
                event.get("method") == "Network.requestWillBeSent"
                and not event["params"]["request"]["url"].startswith("about:")
                and event["params"]["type"] != "Document"
            )
        ]

    def screenshot(self, file, *, whole_page=True):
        size = self.call("Page.getLayoutMetrics")["cssContentSize"]
        options = {"clip": size | {"scale": 1}, "captureBeyondViewport": True} if whole_page else {}
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", **options)["data"]))


@contextlib.contextmanager
def chromium(profile):
    root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium needs this flag as root.
    options = [*BROWSER, *root, f"--user-data-dir={profile}", "--remote-debugging-pipe"]
    options.append("--hide-scrollbars")
    command = [*WITH_PIPES, "chromium", *options]
    # It exits when its pipe closes.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield Browser(process)
