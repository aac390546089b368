"""Numbers, dates and times in the settings form are stored as the user meant them, or refused with advice."""

import json
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal

import pytest
from browser import CHROMIUM, Browser
from forms import opened
from pages import running
from pydantic import BaseModel, Field

from replikv.web import reads

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]

INDIA = timezone(timedelta(hours=5, minutes=30))


class Shop(BaseModel):
    count: int = 0
    stock: int = Field(0, ge=0)
    pin: int = Field(0, repr=False)
    rate: float = 1.125
    price: Decimal = Decimal("9.90")
    timeout: timedelta = timedelta(seconds=30)
    day: date = date.min
    opens: time = time(9, tzinfo=UTC)
    ends: datetime = datetime.max  # noqa: DTZ901
    starts: datetime = datetime(2031, 3, 5, 9, 30, 0, 250, INDIA)
    until: datetime | None = None
    unvalidated: date = "soon"


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(tmp_path_factory.mktemp("browser")) as browser:
        browser.call("Emulation.setTimezoneOverride", timezoneId="Europe/Berlin")
        yield browser


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path / "a") as cluster:
        yield cluster


@pytest.fixture
def shop(cluster):
    return cluster.bind("shop/", Shop())


@pytest.fixture
def form(browser, cluster, shop):
    with opened(browser, cluster) as form:
        browser.show(form.address, 360, 740)
        form.focus("count")
        yield form


def refused(form, name, advice):
    form.browser.press("Enter")
    form.browser.until(f"{form.find(name, '.error')}.innerText.includes({json.dumps(advice)})")


# -- numbers -----------------------------------------------------------------------------------------------------------


def test_a_number_is_parsed_only_if_it_has_one_meaning(browser, form):
    def parse(text, **options):
        arguments = f"{json.dumps(text)}, {json.dumps(options)}"
        return browser.run(f"import('./numbers.js').then((numbers) => numbers.parseNumber({arguments}))")

    same = ["1.5", "0.125", "1.1250", "1000.125", "-3", "9.90", "1e-05", "1E+3", "-inf", "9" * 400]
    accepted = {text: text for text in same} | {" +007 ": "7", "\u22122": "-2", "-.5": "-0.5", "5.": "5"}
    invalid = ["", "-", ".", "1.000,5", "1,000.5", "1.000.000", "1 000", "1\u202f000", "1'000", "1_000", "0x10", "5%"]
    ambiguous = {
        "1.000": ("1000", "1"),
        "10,000": ("10000", "10"),
        "-2,500": ("-2500", "-2.5"),
        "1.125": ("1125", "1.1250"),
    }
    for comma in (False, True):
        assert accepted == {text: parse(text, comma=comma).get("text") for text in accepted}
        assert [] == [text for text in invalid if "such as 1000" not in parse(text, comma=comma).get("problem", "")]
        for text, (grouped, decimal) in ambiguous.items():
            assert f"Write {grouped} if it separates thousands, or {decimal} if" in parse(text, comma=comma)["problem"]
        for text in ("1.000", "1,000", "1.0", "1e3", "inf"):
            assert "whole number" in parse(text, comma=comma, whole=True)["problem"]
    assert ["1.5", "0.125"] == [parse(text, comma=True)["text"] for text in ("1,5", "0,125")]
    assert "too large" in parse("1e999")["problem"]
    assert "987" not in parse("987.654", secret=True)["problem"]


def test_a_refused_number_keeps_its_text_and_is_refused_on_every_save(browser, form, shop):
    for name, text, advice in [
        ("count", "1.000", "whole number"),
        ("pin", "1.000", "whole number"),
        ("rate", "1,5", "such as 1000 or 1.5"),
        ("price", "1.000", "ambiguous"),
        ("timeout", "3.600", "ambiguous"),
    ]:
        form.type(name, text)
        for _ in range(2):
            refused(form, name, advice)
        assert text == form.value(name)
        form.activate(name, "Discard edit")
    assert Shop() == shop

    for name, text in {"count": f"-{10**30 + 1}", "rate": "2.1250", "price": "19.90", "timeout": "PT5M"}.items():
        form.type(name, text)
    form.save()
    assert Shop(count=-(10**30) - 1, rate=2.125, price="19.90", timeout=300) == shop
    assert ["", "numeric"] == [browser.run(f"{form.control(name)}.inputMode") for name in ("count", "stock")]


@pytest.mark.parametrize(("locale", "language"), [("de-DE", "en-US"), ("en-US", "de-DE")])
def test_a_german_browser_accepts_a_decimal_comma_as_well_as_a_point(browser, form, shop, locale, language):
    browser.call("Emulation.setLocaleOverride", locale=locale)
    browser.call("Emulation.setUserAgentOverride", userAgent="Chromium", acceptLanguage=language)
    try:
        browser.show(form.address, 1400)
        form.type("rate", "1.000")
        refused(form, "rate", "Write 1000 if")
        for name, text in {"rate": "1,5", "price": "1.5", "timeout": "90,5"}.items():
            form.type(name, text)
        form.save()
        assert Shop(rate=1.5, price="1.5", timeout=90.5) == shop
    finally:
        browser.call("Emulation.setLocaleOverride")
        browser.call("Emulation.setUserAgentOverride", userAgent="")


# -- dates and times ---------------------------------------------------------------------------------------------------


def fill(form, name, value, part="input"):
    """Set a value as a picker does. The order in which its parts are typed depends on the system's locale."""
    found = form.find(name, f".temporal {part}")
    form.browser.run(f"{found}.value = '{value}'; {found}.dispatchEvent(new Event('input', {{bubbles: true}}))")
    form.focus(name)


def zones(form, name):
    """Return the zones on offer, starting with the selected one."""
    options = f"[...{form.find(name, 'select')}.options].sort((a, b) => b.selected - a.selected)"
    return form.browser.run(f"{options}.map((each) => each.text)")


def test_displaying_dates_and_times_does_not_change_them(browser, form, cluster, shop):
    types = {"day": "date", "opens": "time", "ends": "datetime-local", "unvalidated": "textarea"}
    assert types == {name: browser.run(f"{form.control(name)}.type") for name in types}
    assert ["0001-01-01", "9999-12-31T23:59:59"] == [form.value("day"), form.value("ends")]
    form.wait_for("ends", "+ 0.999999 s\nNo time zone")
    assert ["UTC"] == zones(form, "opens")
    assert ["UTC+05:30", "UTC", "Europe/Berlin (UTC+01:00)"] == zones(form, "starts")
    assert browser.run("document.documentElement.scrollWidth <= 360")

    for name in ("day", "opens", "ends", "starts"):  # an edit that is taken back is not an edit
        form.focus(name)
        browser.press("ArrowUp")
        form.wait_for(name, "Unsaved")
        browser.press("ArrowDown")
    form.type("count", "1")
    form.save()
    assert ["shop/count"] == [key for key in cluster.store if key.startswith("shop/")]

    form.sign_in("viewer")
    form.wait_for("#settings-note", "Read-only")
    assert browser.run("[...document.querySelectorAll('.temporal :is(input, select)')].every((each) => each.disabled)")


def test_a_time_is_saved_in_the_zone_that_is_displayed(form, shop):
    fill(form, "day", "2031-03-05")
    fill(form, "opens", "10:15")
    fill(form, "ends", "2031-03-05T18:00")
    fill(form, "starts", "2031-03-06T09:30")
    form.save()
    assert ["2031-03-05", "10:15:00+00:00", "2031-03-05T18:00:00", "2031-03-06T09:30:00.000250+05:30"] == [
        each.isoformat() for each in (shop.day, shop.opens, shop.ends, shop.starts)
    ]

    fill(form, "starts", "local", "select")
    fill(form, "starts", "2031-03-30T02:30")
    refused(form, "starts", "does not exist in Europe/Berlin")
    fill(form, "starts", "2031-07-01T12:00")
    assert "Europe/Berlin (UTC+02:00)" == zones(form, "starts")[0]
    form.save()
    assert "2031-07-01T12:00:00+02:00" == shop.starts.isoformat()

    form.activate("starts", "Reset to default")
    assert ["2031-03-05T09:30", "UTC+05:30"] == [form.value("starts"), zones(form, "starts")[0]]
    form.save()
    assert Shop().starts == shop.starts


def test_an_incomplete_time_or_a_missing_zone_is_refused(browser, form, cluster, shop):
    form.focus("until")
    browser.press("1")
    refused(form, "until", "Enter a complete, valid date and time")
    fill(form, "until", "0031-03-05T09:30")
    refused(form, "until", "four-digit year")
    fill(form, "until", "2031-03-05T09:30")
    refused(form, "until", "Choose a time zone")
    assert "No time zone" in zones(form, "until")
    fill(form, "until", "+00:00", "select")
    form.save()
    assert datetime(2031, 3, 5, 9, 30, tzinfo=UTC) == shop.until
    assert "No time zone" not in zones(form, "until")

    browser.press("Backspace")
    refused(form, "until", "Enter a complete")
    cluster.store["shop/until"] = "2032-01-01T00:00:00-08:00"
    form.activate("until", "Use theirs")
    assert ["2032-01-01T00:00", "UTC-08:00"] == [form.value("until"), zones(form, "until")[0]]

    browser.run(f"{form.find('until', '.check input')}.focus()")
    browser.press(" ")
    form.save()
    assert shop.until is None


def test_a_peer_that_reports_no_format_gets_text_fields(browser, form, shop, monkeypatch):
    encode = reads.encode_setting
    monkeypatch.setattr(reads, "encode_setting", lambda row: {k: v for k, v in encode(row).items() if k != "format"})
    browser.show(form.address, 1400)
    form.type("day", "2031-03-05")
    form.type("price", "1.50")
    form.save()
    assert Shop(day=date(2031, 3, 5), price="1.50") == shop
