"""Editing keys and settings with a TTL in Chromium."""

import pytest
from browser import CHROMIUM, Browser
from forms import opened
from pages import running
from pydantic import BaseModel, SecretStr

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]

KEY = "shop/discount"


class Shop(BaseModel):
    discount: int = 0
    password: SecretStr = SecretStr("initial")


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path / "a") as cluster:
        cluster.bind("shop/", Shop())
        cluster.store.put(KEY, 50, ttl_s=9000)
        yield cluster


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.fixture
def form(browser, cluster):
    with opened(browser, cluster) as form:
        browser.show(form.address, 1200)
        form.wait_for("discount", "Expires in 2 h")
        yield form


def state(cluster, key=KEY):
    return cluster.store[key], cluster.store.entry(key).lease


def make_permanent(form, target):
    form.browser.run(f"{form.find(target, '.permanent input')}.focus()")
    form.browser.press(" ")


def test_a_setting_keeps_its_ttl_through_an_edit_and_an_undo_until_it_is_made_permanent(form, cluster):
    _, lease = state(cluster)
    form.type("discount", "40")
    form.save()
    assert (40, lease) == state(cluster)
    form.activate("discount", "History")
    form.activate("discount", "Undo: restore 50 for the time left")
    form.wait_for("discount", "Undo: restore the default")
    assert (50, lease) == state(cluster)
    make_permanent(form, "discount")
    form.save(ctrl=True)
    assert (50, None) == state(cluster)
    assert form.browser.run(f"{form.find('discount', '.lifetime')}.hidden")


def test_a_setting_that_expires_during_an_edit_is_saved_only_after_confirmation(form, cluster):
    form.type("discount", "40")
    cluster.store.revoke_lease(cluster.store.entry(KEY).lease)
    form.browser.press("Enter")
    form.wait_for("#save-failure", "Nothing was saved")
    form.wait_for("discount", "yours would never expire")
    assert KEY not in cluster.store
    form.activate("discount", "Keep mine permanently")
    form.save()
    assert (40, None) == state(cluster)


def test_making_a_secret_permanent_does_not_erase_it(form, cluster):
    cluster.store.put("shop/password", "temporary", ttl_s=9000)
    form.wait_for("password", "Expires in")
    make_permanent(form, "password")
    form.browser.press("Enter", ctrl=True)
    form.wait_for("password", "Enter the secret again")
    assert "temporary" == cluster.store["shop/password"]


@pytest.mark.parametrize("is_permanent", [False, True])
def test_a_key_keeps_its_lease_unless_it_is_made_permanent(form, cluster, is_permanent):
    with cluster.store.lease(ttl_s=9000) as lease:
        cluster.store.put("workers/a", 1, lease=lease)
        form.wait_for("#keys", "unless renewed")
        form.open_key("workers/a")
        form.activate("#key", "Edit")
        form.wait_for("#key form", "Expires in 2 h")
        form.type("#key textarea", "2")
        if is_permanent:
            make_permanent(form, "#key")
            form.wait_for("#key", "will never expire")
        form.activate("#key", "Save")
        form.wait_for("#key", "version 2")
        assert (2, None if is_permanent else lease.id) == state(cluster, "workers/a")
