"""A double click, or a held or repeated key, performs an action once and does not trigger the next one."""

import threading
import time

import pytest
from browser import CHROMIUM, Browser
from forms import opened
from pages import running
from pydantic import BaseModel

from replikv.jobs.state import JobKeys, JobState

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]

REPEATS = {
    "double click": lambda browser, point: [browser.click(point, count=count) for count in (1, 2, 3)],
    "double tap": lambda browser, point: [browser.click(point, after_s=after_s) for after_s in (1, 0.3, 0.3)],
    "held Enter": lambda browser, _: [browser.press("Enter", held=held) for held in (False, True, True)],
    "repeated Enter": lambda browser, _: [browser.press("Enter", after_s=after_s) for after_s in (1, 0.3, 0.3)],
    "repeated Space": lambda browser, _: [browser.press(" ", after_s=after_s) for after_s in (1, 0.3, 0.3)],
}


class Shop(BaseModel):
    discount: int = 0
    footer: str = "Thanks"
    maintenance: bool = False


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path / "a") as cluster:
        cluster.store[JobKeys("mail").state] = JobState(when="every 5 h", next=time.time() + 3600).stored()
        cluster.store.update({"note": "x" * 2000, "obsolete": 1})
        yield cluster


@pytest.fixture
def shop(cluster):
    cluster.store["shop/footer"] = "Bye"
    return cluster.bind("shop/", Shop())


@pytest.fixture
def responsive():
    """While this event is clear, the server holds back every request."""
    responsive = threading.Event()
    responsive.set()
    return responsive


@pytest.fixture
def form(browser, cluster, shop, responsive):
    with opened(browser, cluster, lambda request: responsive.wait(30)) as form:
        browser.show(form.address, 1400)
        form.wait_for("#keys", "note")
        browser.run(
            "window.sent = []; const send = fetch;"
            "window.fetch = (url, options) => ((options.body || /revision=/.test(url)) && sent.push(url),"
            " send(url, options))"
        )
        yield form


def sent(browser):
    """Return the names of the requests that actions have sent since the last call."""
    return [url.removeprefix("api/").partition("?")[0] for url in browser.run("sent.splice(0)")]


@pytest.mark.slow_cases("double click", "held Enter")
@pytest.mark.parametrize("repeat", REPEATS.values(), ids=REPEATS)
def test_a_repeated_press_counts_once(browser, form, cluster, shop, repeat):
    def press(target, label, *requests):
        repeat(browser, form.reach(target, label))
        assert (label, list(requests)) == (label, sent(browser))

    press("#jobs", "Run now", "job")
    press("#jobs", "Pause", "job")

    press("footer", "Reset to default")
    assert "Thanks" == form.value("footer")
    form.type("discount", "5")
    press("discount", "Discard edit")
    press("#save-bar", "Discard")
    form.type("discount", "5")
    press("#save-bar", "Save changes", "settings")
    form.wait_for("#result", "Saved discount")
    press("discount", "History")
    press("discount", "Undo", "settings/undo")
    form.wait_for("#result", "Restored discount")

    press("#keys-section", "New key")
    press("#key", "Cancel")
    assert not browser.run("document.querySelector('#key').open")
    form.open_key("note")
    press("#key", "Show", "key")
    press("#key", "Edit")
    press("#key", "Save", "put")
    form.wait_for("#key", "version 2")
    form.open_key("obsolete")  # the dialog of a key that has just changed may be rebuilt at any moment
    press("#key", "Delete")
    assert "obsolete" in cluster.store
    press("#key", "Delete permanently", "delete")
    form.wait_for("#key", "does not exist")
    assert Shop(footer="Bye") == shop


def test_an_action_cannot_be_repeated_while_the_server_is_slow(browser, form, responsive):
    def insist(target, label, request):
        point = form.reach(target, label)
        responsive.clear()
        browser.click(point)
        browser.click(point)
        browser.press("Enter")
        responsive.set()
        assert (label, [request]) == (label, sent(browser))

    insist("#jobs", "Run now", "job")
    insist("#jobs", "Pause", "job")
    insist("#jobs", "Resume", "job")
    insist("#jobs", "Run now", "job")
    form.type("discount", "5")
    insist("#save-bar", "Save changes", "settings")
    form.wait_for("#result", "Saved discount")
    form.activate("discount", "History")
    insist("discount", "Undo", "settings/undo")
    form.wait_for("#result", "Restored discount")
    form.open_key("note")
    insist("#key", "Show", "key")
    form.activate("#key", "Edit")
    insist("#key", "Save", "put")
    form.wait_for("#key", "version 2")
    form.open_key("obsolete")
    form.activate("#key", "Delete")
    insist("#key", "Delete permanently", "delete")


def test_a_double_click_does_not_press_a_button_that_appears_under_the_pointer(browser, form):
    form.focus("maintenance")
    switch = browser.run("document.activeElement.getBoundingClientRect().toJSON()")
    browser.click({"x": switch["x"] + 5, "y": switch["y"] + 5})
    browser.click(form.reach("#save-bar", "Save changes"), count=2)
    assert [] == sent(browser)


def test_enter_can_still_be_repeated_to_type_blank_lines(browser, form):
    form.activate("#keys-section", "New key")
    browser.press("Tab")
    for held in (False, False, True):
        browser.press("Enter", after_s=0.1, held=held)
    assert "\n\n\n" == browser.run("document.activeElement.value")


def test_a_key_opens_right_after_the_dialog_was_closed(browser, form):
    """The browser fires the ``close`` event asynchronously."""
    form.open_key("obsolete")
    browser.run(
        "new Promise((closed) => { const dialog = document.querySelector('#key');"
        " dialog.addEventListener('close', () => closed()); dialog.close(); location.hash = '#key=note'; })"
    )
    assert "#key=note" == browser.run("location.hash")
    browser.until("document.querySelector('#key').open")
    form.wait_for("#key h2", "note")
