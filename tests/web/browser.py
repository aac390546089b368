"""A headless Chromium, driven through its DevTools protocol on two pipes: no port, and no package."""

import base64
import contextlib
import json
import os
import shutil
import subprocess
import time

from support.systems import WINDOWS

if WINDOWS:  # a child cannot inherit descriptors 3 and 4 through subprocess
    CHROMIUM = None
else:
    import fcntl

    CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

OPTIONS = [
    *("--headless", "--remote-debugging-pipe", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars"),
]

ANSWER_S = 30

KEYS = {
    "Backspace": (8, ""),
    "Tab": (9, ""),
    "Enter": (13, "\r"),
    " ": (32, " "),
    "ArrowUp": (38, ""),
    "ArrowDown": (40, ""),
}
"""The virtual key code and the text of each special key."""


def high_pipe():
    """A pipe whose descriptors are not 3 and 4."""
    low = os.pipe()
    high = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, 10) for each in low]
    for each in low:
        os.close(each)
    return high


class Browser:
    """One browser with one page. ``console`` has all errors and warnings that the page caused."""

    def __init__(self, directory):
        ours_read, theirs_write = high_pipe()
        theirs_read, ours_write = high_pipe()
        command = [CHROMIUM, *OPTIONS, f"--user-data-dir={directory}", "about:blank"]
        if os.geteuid() == 0:
            command.insert(1, "--no-sandbox")  # it does not start otherwise
        # It reads commands from descriptor 3, and writes to 4. The shell moves ours there.
        moved = f'exec 3<&{theirs_read} 4>&{theirs_write}; exec "$@"'
        self._process = subprocess.Popen(
            ["bash", "-c", moved, "bash", *command],
            pass_fds=[theirs_read, theirs_write],
            stderr=subprocess.DEVNULL,
        )
        os.close(theirs_read)
        os.close(theirs_write)
        self._commands = os.fdopen(ours_write, "wb", buffering=0)
        self._answers = os.fdopen(ours_read, "rb", buffering=0)
        self._buffer = b""
        self._number = 0
        self._clock = time.time() + 86_400  # for input events, which must not predate the page
        self._session = None
        self.console = []
        (page,) = [each for each in self.call("Target.getTargets")["targetInfos"] if each["type"] == "page"]
        self._session = self.call("Target.attachToTarget", targetId=page["targetId"], flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._session = None
        with contextlib.suppress(EOFError, BrokenPipeError):
            self.call("Browser.close")
        self._process.wait(ANSWER_S)
        self._commands.close()
        self._answers.close()

    def call(self, method, **parameters):
        """Run a command of the protocol, and return its result."""
        number = self._send(method, parameters)
        while True:
            answer = self._next()
            if answer.get("id") == number:
                if "error" in answer:
                    raise RuntimeError(f"{method}: {answer['error']}")
                return answer["result"]
            self._note(answer)

    def _send(self, method, parameters):
        self._number += 1
        command = {"id": self._number, "method": method, "params": parameters}
        if self._session:
            command["sessionId"] = self._session
        self._commands.write(json.dumps(command).encode() + b"\0")
        return self._number

    def _next(self):
        while b"\0" not in self._buffer:
            received = self._answers.read(1 << 20)
            if not received:
                raise EOFError("the browser has ended")
            self._buffer += received
        line, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(line)

    def _note(self, event):
        about = event.get("params", {})
        if event.get("method") == "Runtime.exceptionThrown":
            self.console.append(about["exceptionDetails"].get("exception", {}).get("description", "an exception"))
        elif event.get("method") == "Runtime.consoleAPICalled" and about["type"] in {"error", "warning"}:
            self.console.append(str(about["args"]))
        elif event.get("method") == "Log.entryAdded" and about["entry"]["level"] in {"error", "warning"}:
            self.console.append(f"{about['entry']['text']} {about['entry'].get('url', '')}")
        elif event.get("method") == "Page.javascriptDialogOpening":  # the warning about unsaved changes
            self._send("Page.handleJavaScriptDialog", {"accept": True})

    def show(self, address, width, height=900, *, dark=False):
        """Open an address in a window of this size."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        self.call("Page.navigate", url="about:blank")  # a new part after the # alone would not load the page again
        self.until("location.href === 'about:blank'")
        self.call("Page.navigate", url=address)

    def run(self, script):
        """The value of an expression of JavaScript, awaited."""
        result = self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in result:
            raise RuntimeError(result["exceptionDetails"]["exception"]["description"])
        return result["result"].get("value")

    def until(self, script):
        """Wait until an expression is true, and return its value."""
        end = time.monotonic() + ANSWER_S
        while True:
            with contextlib.suppress(RuntimeError):  # the page is just being replaced
                if found := self.run(script):
                    return found
            if time.monotonic() > end:
                raise TimeoutError(f"never true: {script}\n{self.console}\n{self.run('document.body.innerText')}")
            time.sleep(0.02)

    def press(self, key, *, ctrl=False, shift=False, after_s=1.0, held=False):
        """Press and release a key: a character, or one of ``KEYS``.

        The page sees the event ``after_s`` after the previous one, however long the test really took.
        """
        code, text = KEYS.get(key) or (ord(key.upper()) if key.isalnum() else 0, key)
        self._clock += after_s
        event = {"key": key, "windowsVirtualKeyCode": code, "modifiers": 2 * ctrl + 8 * shift, "timestamp": self._clock}
        self.call("Input.dispatchKeyEvent", type="keyDown", text="" if ctrl else text, autoRepeat=held, **event)
        self.call("Input.dispatchKeyEvent", type="keyUp", **event)

    def click(self, point, *, count=1, after_s=1.0):
        """Click at a point. ``count`` is 2 for the second half of a double click; ``after_s`` is as for ``press``."""
        self._clock += after_s
        for kind in ("mousePressed", "mouseReleased"):
            self.call(
                "Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, timestamp=self._clock, **point
            )

    def type(self, text):
        """Replace the text in the focused field, one key at a time."""
        self.press("a", ctrl=True)
        for key in text or ["Backspace"]:
            self.press(key)

    def picture(self, path):
        """Write what is shown to a PNG file."""
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
