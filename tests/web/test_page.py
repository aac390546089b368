"""The dashboard in a browser."""

import dataclasses
import json

import pytest
from browser import CHROMIUM, Browser
from pages import TOKEN, ask, running, served

from replikv.blocking.recipes import Lock

HOSTILE = {
    "<script>document.title = 'run'</script>": "<img src=x onerror=\"document.title = 'run'\">",
    "'\"><b id=injected>": ["</pre><b id=injected>"],
    "changed \u202e order": "\u202e",
    "long/" + "x" * 1000: "y" * 900,
    "&amp;": {"&lt;": None},
    "": 1.0,
}


@pytest.fixture(scope="module", autouse=True)
def keys(cluster):
    """More keys than fit on a page."""
    for start in range(0, 10_000, 1000):
        cluster.store.update({f"numbers/{number:05}": number for number in range(start, start + 1000)})


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    """A browser for all tests."""
    if CHROMIUM is None:
        pytest.skip("there is no Chromium")
    with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


def ready(browser):
    """Wait until the page shows the members and the keys."""
    browser.until("!!document.querySelector('#members tr') && !!document.querySelector('#keys a')")


def press(browser, words):
    """Press the button or the link with these words."""
    found = f"[...document.querySelectorAll('button, a')].find((each) => each.textContent === {json.dumps(words)})"
    browser.until(f"!!{found} && !{found}.hidden")
    browser.run(f"{found}.click()")


def fill(browser, selector, text):
    """Type a text into a field."""
    field = f"document.querySelector({json.dumps(selector)})"
    browser.run(f"{field}.value = {json.dumps(text)}; {field}.dispatchEvent(new Event('input'))")


@pytest.mark.slow
@pytest.mark.parametrize(("width", "dark"), [(360, True), (1400, False)])
def test_hostile_keys_are_rendered_as_text(browser, cluster, address, width, dark):
    """On both a phone and a wide screen, nothing in the map is interpreted as HTML, and nothing scrolls
    horizontally.
    """
    cluster.store.update(HOSTILE)  # they are among the newest changes, too
    with Lock(cluster.store, "<b id=injected>", owner="<script>"):
        browser.show(address, width, dark=dark)
        ready(browser)
        browser.until("document.querySelector('#holders').innerText.includes('<script>')")
    assert browser.run("document.title") == "a – replikv"
    assert not browser.run("!!document.querySelector('#injected, #shown img, #shown script')")
    titles = {key: key.replace("\u202e", r"\u{202e}") or "(the empty key)" for key in HOSTILE}
    for place in ("keys", "changes"):
        names = browser.run(f"[...document.querySelectorAll('#{place} .name')].map((each) => each.textContent)")
        assert {*titles.values()} <= {*names}
    for key, title in titles.items():
        browser.run(f"location.hash = '#key=' + encodeURIComponent({json.dumps(key)})")
        browser.until(f"document.querySelector('dialog h2')?.textContent === {json.dumps(title)}")
        assert not browser.run("!!document.querySelector('#injected, dialog img, dialog script')")
        assert browser.run("document.documentElement.scrollWidth <= innerWidth")
        assert browser.run("document.querySelector('dialog').scrollWidth <= innerWidth")
    assert browser.console == []


@pytest.mark.slow
def test_the_dashboard_searches_keys_and_shows_their_history(browser, cluster, address):
    """The search runs on the server. A key's dialog shows its current and earlier values, and updates when the key
    changes.
    """
    browser.show(address, 1400)
    ready(browser)
    fill(browser, "#search", "RS/0777")
    browser.until("document.querySelector('#found').textContent === '10 keys'")
    fill(browser, "#search", "numbers")
    browser.until("document.querySelector('#found').textContent === 'the first 25 keys'")
    press(browser, "More")
    browser.until("document.querySelector('#found').textContent === 'the first 125 keys'")
    fill(browser, "#search", "nowhere")
    browser.until("document.querySelector('#found').textContent === '0 keys'")

    cluster.store["flags/a"] = 1.0
    fill(browser, "#search", "flags/")
    press(browser, "flags/a1.0" + f"{cluster.store.revision:,}")
    browser.until("document.querySelector('dialog pre').textContent === '1.0'")
    cluster.store["flags/a"] = {"b": "x" * 2000}
    browser.until("document.querySelector('dialog pre').textContent.includes('xxx')")
    press(browser, "Show")
    browser.until("document.querySelectorAll('dialog pre').length === 2")
    assert browser.console == []


@pytest.mark.slow
def test_the_dashboard_puts_and_deletes_keys(browser, cluster, address):
    """This needs the token. An edit does not overwrite a concurrent change."""
    browser.show(address, 1400)
    ready(browser)
    assert "token" not in browser.run("location.href")
    press(browser, "New key")
    fill(browser, "dialog input", "new/a")
    fill(browser, "dialog textarea", "no JSON")
    press(browser, "Save")
    browser.until("document.querySelector('dialog .bad')?.textContent.includes('invalid JSON')")
    fill(browser, "dialog textarea", '{"$bytes": "AAE="}')
    press(browser, "Save")
    browser.until("document.querySelector('dialog h3')?.textContent === 'History'")
    assert cluster.store["new/a"] == b"\0\1"

    press(browser, "Edit")
    cluster.store["new/a"] = 1
    fill(browser, "dialog textarea", "2")
    press(browser, "Save")
    browser.until("document.querySelector('dialog .bad')?.textContent.includes('changed since you loaded it')")
    assert cluster.store["new/a"] == 1
    press(browser, "Cancel")
    press(browser, "Delete")
    press(browser, "Delete permanently")
    browser.until("document.querySelector('dialog').textContent.includes('does not exist')")
    assert "new/a" not in cluster.store
    browser.console.clear()  # the refused requests are in it


@pytest.mark.slow
def test_the_dashboard_reports_an_absent_peer_and_reconnects(browser, tmp_path):
    """The dashboard may start before the peer, and shows it as soon as it is running."""
    with served(tmp_path / "a", "--public") as address:
        assert "#" not in address
        browser.show(address, 1400)
        browser.until("document.querySelector('#health').innerText.includes('no peer is listening')")
        with running(tmp_path / "a") as cluster:
            cluster.store["a"] = 1
            browser.until("document.querySelector('#health').innerText.includes('found no problems')")
            browser.until("!!document.querySelector('#keys a')")
            cluster.bind("shop/", dataclasses.make_dataclass("Shop", [("verbose", bool, False)])()).verbose = True
            browser.until("document.querySelector('#health').innerText.includes('Notice: shop/verbose')")
            assert "(!)" not in browser.run("document.title")
            # Without --write, no token is right.
            assert browser.run("document.querySelector('#new').hidden")
            assert ask(address, "POST", "/api/delete", '{"key": "a"}', Authorization=f"Bearer {TOKEN}")[0] == 403
            assert cluster.store["a"] == 1
        browser.until("document.querySelector('#health').innerText.includes('no peer is listening')")
    browser.until("document.querySelector('#health').innerText.includes('Restart it with')")
    browser.console.clear()  # the failed requests are in it
