"""The dashboard's settings form in Chromium, mounted behind an application's login and operated by keyboard."""

from typing import Literal

import pytest
from browser import CHROMIUM, Browser
from forms import opened
from pages import running
from pydantic import BaseModel, Field, SecretStr

from replikv.control.client import ControlClient

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]

MARKUP = "<b id=injected>"


class Mail(BaseModel):
    footer: str = "Thanks"
    password: SecretStr = SecretStr("hunter2")


class Shop(BaseModel):
    discount: int = Field(0, ge=0, le=90, description=f"Percentage off every order {MARKUP}")
    maintenance: bool = False
    log_level: Literal["info", "debug"] = "info"
    quota: int | None = 10
    mail: Mail = Mail()
    ids: list[int] = []


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path / "a") as cluster:
        yield cluster


@pytest.fixture
def shop(cluster):
    cluster.store["shop/log_level"] = "loud"  # stored before the class could reject it
    shop = Shop()
    cluster.bind("shop/", shop)
    return shop


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.fixture
def form(browser, cluster, shop):
    with opened(browser, cluster) as form:
        yield form


def test_settings_can_be_found_changed_and_undone_on_a_phone(browser, form, cluster, shop):
    browser.show(form.address, 360, 740, dark=True)
    form.wait_for("#user", "admin")
    form.type("#settings-search", "every order")
    form.wait_for("#settings-found", "1 setting")
    assert "maintenance" not in browser.run("document.body.innerText")
    form.wait_for("discount", "0 to 90")
    form.type("#search", "mainten")
    form.activate("#suggested", "shop/maintenance")
    browser.until("document.activeElement.role === 'switch'")
    browser.press(" ")

    # An invalid value blocks the whole save, and keeps the input.
    for text, reason in [("", "Enter a whole number"), ("1,5", "without separators"), ("95", "most 90")]:
        form.type("discount", text)
        form.focus("#comment")
        browser.press("Enter")
        form.wait_for("discount", reason)
        assert form.has_focus("discount")
    assert ["95", "true"] == [form.value("discount"), browser.run("document.activeElement.ariaInvalid")]
    error_id = browser.run(f"{form.find('discount', '.error')}.id")
    assert error_id in browser.run("document.activeElement.getAttribute('aria-describedby')").split()
    assert Shop() == shop

    form.type("discount", "15")
    form.type("quota", str(2**53 + 1))
    form.type("ids", f"[{2**64 + 1}]")
    form.type("mail/footer", "007")
    browser.press("Enter", shift=True)
    browser.press('"')
    form.type("#comment", MARKUP)
    form.save()
    mail = Mail(footer='007\n"')
    assert Shop(discount=15, maintenance=True, quota=2**53 + 1, ids=[2**64 + 1], mail=mail) == shop
    assert [str(2**53 + 1), ""] == [form.value("quota"), form.value("mail/password")]
    form.wait_for("discount", f"by admin (dashboard): {MARKUP}")

    form.activate("discount", "History")
    form.wait_for("discount", "not set → 15")
    assert browser.run("document.documentElement.scrollWidth <= 360 && !document.querySelector('#injected')")
    form.activate("discount", "Undo all 5 together")
    form.wait_for("#result", "Restored 5 settings")
    assert Shop() == shop

    form.focus("log_level")
    browser.press("ArrowDown")
    form.save()
    assert "debug" == shop.log_level

    form.type("mail/password", "swordfish")
    form.focus("quota")
    browser.press("Tab")
    browser.press(" ")
    form.save()
    assert ("swordfish", None) == (shop.mail.password.get_secret_value(), shop.quota)
    assert "" == form.value("mail/password")
    form.activate("quota", "Reset to default")
    form.save()
    assert "shop/quota" not in cluster.store
    form.activate("quota", "History")
    form.activate("quota", "Undo: restore None")
    form.wait_for("#result", "Restored quota to None")
    assert shop.quota is None

    form.type("#search", "")
    form.wait_for("#keys", "shop/quota")
    assert "_replikv/" not in browser.run("document.body.innerText")
    form.focus("#internal")
    browser.press(" ")
    for place in ("#keys", "#changes"):
        form.wait_for(place, "_replikv/")


def test_edits_survive_concurrent_changes_and_an_expired_login(browser, form, cluster, shop, tmp_path):
    def change_as_operator(**values):
        with ControlClient(tmp_path / "a" / "control.sock") as peer:
            peer.attribute(author="operator", via="cli")
            peer.call("change_settings", changes={f"shop/{name}": {"value": value} for name, value in values.items()})

    browser.show(form.address, 1400)
    form.wait_for("log_level", "The stored value loud is not in effect")
    form.type("discount", "20")
    change_as_operator(discount=30, quota=5)
    form.wait_for("discount", "operator (command line) changed this setting while you were editing it")
    assert ["20", "5", True] == [form.value("discount"), form.value("quota"), form.has_focus("discount")]
    browser.press("Enter")
    form.wait_for("#save-bar", "Nothing was saved")
    assert 30 == shop.discount
    form.activate("discount", "Keep mine")
    form.save()
    assert 20 == shop.discount

    form.type("discount", "21")
    change_as_operator(discount=31)
    browser.press("Enter")
    form.activate("discount", "Use theirs")
    assert (31, "31") == (shop.discount, form.value("discount"))

    form.type("discount", "22")
    form.sign_in("")
    browser.press("Enter")
    form.wait_for("#save-bar", "Sign in again")
    form.sign_in("viewer")
    form.wait_for("#settings-note", "Read-only")
    assert browser.run("[...document.querySelectorAll('.control [id]')].every((each) => each.disabled)")
    assert browser.run("document.querySelector('#new').hidden")
    form.sign_in("admin")
    form.focus("ids")
    form.save(ctrl=True)
    assert 22 == shop.discount


def test_a_key_that_only_resembles_a_setting_is_saved_with_a_warning(browser, form, cluster):
    browser.show(form.address, 1400)
    form.activate("#keys-section", "New key")
    browser.type("discount")
    form.type("#key textarea", "15")
    form.activate("#key", "Save")
    form.wait_for("#key .warning", "shop/discount")
    cluster.store["discount"] = 16  # the warning survives a refresh of the dialog
    form.wait_for("#key pre", "16")
    form.wait_for("#key .warning", "shop/discount")
    form.open_key("shop/log_level")
    assert not browser.run("!!document.querySelector('#key .warning')")
