"""The dashboard in Chromium, mounted behind an application's login."""

import contextlib
import json
import socket
import threading

import uvicorn
from starlette.applications import Starlette
from starlette.responses import RedirectResponse
from starlette.routing import Mount

from replikv.web import Access, status_page


@contextlib.contextmanager
def opened(browser, cluster, on_request=lambda request: None):
    """Yield a ``Form`` for a user with write access. ``on_request`` runs in a thread before each request is served."""
    with mounted(cluster, on_request) as address:
        form = Form(browser, address)
        form.sign_in("admin")
        yield form
        browser.call("Page.navigate", url="about:blank")
    assert [] == [line for line in browser.console if not line.startswith("Failed to load resource")]


@contextlib.contextmanager
def mounted(cluster, on_request):
    """Serve the dashboard at a sub-path, behind a login that trusts the ``user`` cookie, and yield its address."""

    def authorize(request):
        on_request(request)
        user = request.cookies.get("user")
        return Access(user, write=user == "admin") if user else RedirectResponse("/login")

    application = Starlette(routes=[Mount("/admin", status_page(cluster, authorize=authorize))])
    server = uvicorn.Server(uvicorn.Config(application, log_config=None, lifespan="off", ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/admin/"
        finally:
            server.should_exit = True
            thread.join()


class Form:
    """A user of the form. A target is the name of a setting or a CSS selector that starts with ``#``."""

    def __init__(self, browser, address):
        self.browser = browser
        self.address = address

    def sign_in(self, user):
        self.browser.call("Network.setCookie", name="user", value=user, url=self.address)

    def find(self, target, part=""):
        selector = target if target.startswith("#") else f'[data-key="shop/{target}"]'
        return f"document.querySelector({json.dumps(f'{selector} {part}')})"

    def control(self, target):
        return self.find(target, "" if target.startswith("#") else ".control [id]")

    def focus(self, target):
        self.browser.until(f"{self.control(target)}.checkVisibility() && !{self.control(target)}.disabled")
        self.browser.run(f"{self.control(target)}.focus()")

    def type(self, target, text):
        self.focus(target)
        self.browser.type(text)

    def reach(self, target, label):
        """Focus the enabled button or link whose text starts with the label, and return its centre."""
        found = (
            f"[...{self.find(target)}.querySelectorAll('button:not([aria-disabled]), a')]"
            f".find((each) => each.checkVisibility() && each.textContent.startsWith({json.dumps(label)}))"
        )
        box = self.browser.until(f"({found}.focus(), document.activeElement.getBoundingClientRect().toJSON())")
        return {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}

    def activate(self, target, label):
        """Press Enter on the button or link whose text starts with the label."""
        self.reach(target, label)
        self.browser.press("Enter")

    def open_key(self, key):
        self.browser.run(f"location.hash = '#key=' + encodeURIComponent({json.dumps(key)})")
        self.wait_for("#key h2", key)

    def wait_for(self, target, text):
        self.browser.until(f"{self.find(target)}.innerText.includes({json.dumps(text)})")

    def value(self, target):
        return self.browser.run(f"{self.control(target)}.value")

    def has_focus(self, target):
        return self.browser.run(f"document.activeElement === {self.control(target)}")

    def save(self, *, ctrl=False):
        self.browser.press("Enter", ctrl=ctrl)
        self.browser.until("document.querySelector('#save-bar').hidden")
