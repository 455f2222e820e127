"""Drives a real Chromium over its DevTools pipe, which needs no port and no other packages.

`Tab` offers a user's actions: reading a page, clicking and typing. It also records the page's console errors.
"""

import base64
import contextlib
import fcntl
import itertools
import json
import os
import select
import subprocess
import time
from pathlib import Path

from remuda_testbed import until

# Keep Chromium from making DNS lookups and network requests of its own.
QUIET = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-default-browser-check",
    "--no-first-run",
    "--no-pings",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
]
# Do not throttle background tabs, because tests use several at once.
AWAKE = ["--disable-backgrounding-occluded-windows", "--disable-renderer-backgrounding", "--disable-dev-shm-usage"]
ANSWER = 30
WAIT = 20
KEYS = {"Enter": (13, "\r"), "Escape": (27, ""), "ArrowRight": (39, ""), "ArrowDown": (40, ""), "End": (35, "")}

# Scrolls to the first visible, enabled element that matches, and returns the center of its first line.
# `window.missed` stays true until a click reaches a matching element.
FIND = """
(([selector, text]) => {
  const fits = (element) =>
    element.checkVisibility() && element.textContent.includes(text) && element.ariaDisabled !== "true";
  const element = [...document.querySelectorAll(selector)].find(fits);
  element?.scrollIntoView({ block: "center" });
  const box = element?.getClientRects()[0];
  window.missed = true;
  window.reached = (event) => (window.missed &&= !event.composedPath().some((one) => one.matches?.(selector) && fits(one)));
  if (!window.listens) addEventListener("click", (event) => window.reached(event), { capture: true });
  window.listens = true;
  return box && [box.x + box.width / 2, box.y + box.height / 2];
})(%s)
"""
STANDS = "document.readyState === 'complete' && document.querySelector('main h1') && !document.querySelector('main[aria-busy]')"
# The errors that Chromium returns if the page navigates during a command.
REPLACED = (
    "navigated or closed",
    "context was destroyed",
    "Cannot find context",
    "Cannot find default execution context",
)


class PageReplacedError(AssertionError):
    """The page navigated while a command was running."""


class Browser:
    """A Chromium process with its own profile in `directory`."""

    def __init__(self, executable, directory):
        said, saying = os.pipe()
        hearing, heard = os.pipe()
        # Chromium expects the pipes as descriptors 3 and 4, so keep the originals clear of those numbers.
        theirs = [fcntl.fcntl(end, fcntl.F_DUPFD, 64) for end in (hearing, saying)]
        words = [
            executable,
            "--headless=new",
            "--remote-debugging-pipe",
            f"--user-data-dir={directory}",
            *QUIET,
            *AWAKE,
        ]
        if os.getuid() == 0:
            words.append("--no-sandbox")
        shell = ["bash", "-c", f'exec "$@" 3<&{theirs[0]} 4>&{theirs[1]}', "bash", *words]
        with Path(f"{directory}.log").open("w") as log:
            self.process = subprocess.Popen(shell, pass_fds=theirs, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        for end in (hearing, saying, *theirs):
            os.close(end)
        self.said, self.heard, self.rest = said, heard, b""
        self.numbers = itertools.count(1)
        self.tabs = {}

    def close(self):
        with contextlib.suppress(OSError, AssertionError):
            self.call("Browser.close")
        try:
            self.process.wait(ANSWER)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        os.close(self.said)
        os.close(self.heard)

    def call(self, method, session=None, **params):
        """Sends a DevTools command, and returns its result."""
        number = next(self.numbers)
        message = {"id": number, "method": method, "params": params, **({"sessionId": session} if session else {})}
        data = json.dumps(message).encode() + b"\0"
        while data:
            data = data[os.write(self.heard, data) :]
        deadline = time.monotonic() + ANSWER
        while True:
            answer = self.read(deadline)
            if answer.get("id") == number:
                if any(words in answer.get("error", {}).get("message", "") for words in REPLACED):
                    raise PageReplacedError(f"{method}: {answer['error']}")
                assert "error" not in answer, f"{method}: {answer['error']}"
                return answer["result"]
            self.hear(answer)

    def read(self, deadline):
        while b"\0" not in self.rest:
            ready, _, _ = select.select([self.said], [], [], max(0, deadline - time.monotonic()))
            data = os.read(self.said, 1 << 20) if ready else b""
            assert data, "the browser does not answer"
            self.rest += data
        message, self.rest = self.rest.split(b"\0", 1)
        return json.loads(message)

    def hear(self, event):
        """Records the errors that a page reports."""
        tab, params = self.tabs.get(event.get("sessionId")), event.get("params", {})
        method = event.get("method")
        if method == "Runtime.exceptionThrown":
            details = params["exceptionDetails"]
            tab.problems.append(details.get("exception", {}).get("description") or details["text"])
        elif method == "Runtime.consoleAPICalled" and params["type"] in ("error", "assert"):
            tab.problems.append(" ".join(str(part.get("value", part)) for part in params["args"]))
        elif method == "Log.entryAdded" and params["entry"]["level"] == "error":
            text, address = params["entry"]["text"], params["entry"].get("url", "")
            # Refused API calls are logged too. Ignore them, since tests check how the page handles them.
            if "/api/" not in address:
                tab.problems.append(f"{text} {address}")

    def tab(self, address, **looks):
        return Tab(self, address, **looks)


class Tab:
    """A page of the console at `address`, in a window of its own."""

    def __init__(self, browser, address, width=1440, height=900, *, dark=False):
        self.browser, self.address, self.problems = browser, address, []
        self.target = browser.call("Target.createTarget", url="about:blank", newWindow=True)["targetId"]
        self.session = browser.call("Target.attachToTarget", targetId=self.target, flatten=True)["sessionId"]
        browser.tabs[self.session] = self
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")
        self.looks(width, height, dark=dark)

    def call(self, method, **params):
        return self.browser.call(method, self.session, **params)

    def close(self):
        self.browser.call("Target.closeTarget", targetId=self.target)
        del self.browser.tabs[self.session]

    def looks(self, width, height, *, dark):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def go(self, page):
        """Opens a page, such as `#/cluster`, as if following an external link."""
        self.call("Page.navigate", url="about:blank")
        self.until("location.href === 'about:blank'")
        self.call("Page.navigate", url=self.address + page)
        # The first page competes with the start of the browser.
        self.until(STANDS, 3 * WAIT)
        return self

    def run(self, script):
        """Evaluates an expression in the page, and returns its value."""
        asked = {"expression": script, "returnByValue": True, "awaitPromise": True, "userGesture": True}
        answer = self.call("Runtime.evaluate", **asked)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def until(self, script, seconds=WAIT):
        """Waits until an expression is true, in this page or in one that replaces it, and returns its value."""

        def poll():
            with contextlib.suppress(PageReplacedError):
                return self.run(script)

        try:
            return until(poll, seconds, script, max_pause=0.03)
        except AssertionError as error:
            raise AssertionError(f"{error}\n\n{self.text()}\n\n{self.problems}") from None

    def text(self):
        return self.run("document.body?.innerText ?? ''")

    def shows(self, text, seconds=WAIT):
        # The document has no body while the page reloads.
        self.until(f"document.body?.innerText.includes({json.dumps(text)})", seconds)

    def hides(self, text, seconds=WAIT):
        self.until(f"document.body && !document.body.innerText.includes({json.dumps(text)})", seconds)

    def click(self, selector, text=""):
        """Retries until a click lands, because elements move and buttons are disabled during elections."""
        deadline = time.monotonic() + WAIT
        while True:
            x, y = self.until(FIND % json.dumps([selector, text]))
            for kind in ("mousePressed", "mouseReleased"):
                self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)
            if not self.until("[window.missed === true]")[0]:
                return
            assert time.monotonic() < deadline, f"no click reaches {selector} {text}\n\n{self.text()}"
            time.sleep(0.1)

    def type(self, text):
        self.call("Input.insertText", text=text)

    def give_name(self, name):
        """Fills in the name that a dialog asks for if the cluster has no accounts."""
        self.click("dialog label", "Your name")
        self.run("document.activeElement.select()")
        self.type(name)

    def press(self, key):
        code, text = KEYS.get(key, (ord(key[0].upper()), key))
        what = {"key": key, "windowsVirtualKeyCode": code}
        self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **what)
        self.call("Input.dispatchKeyEvent", type="keyUp", **what)

    def picture(self):
        """Returns a PNG screenshot of the whole page."""
        height = self.run("document.documentElement.scrollHeight")
        width = self.run("innerWidth")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        return base64.b64decode(self.call("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)["data"])
