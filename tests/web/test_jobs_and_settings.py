"""Jobs and bound settings in the CLI and the dashboard, and the dashboard's private mode."""

import json
import queue

import pytest
from browser import CHROMIUM, Browser
from pages import TOKEN, ask, served
from pydantic import BaseModel, Field, SecretStr

from replikv.blocking.recipes import Lock, Schedule
from replikv.cli import main
from replikv.jobs.state import JobKeys


class Shop(BaseModel):
    discount: int = Field(0, le=90)
    password: SecretStr = SecretStr("")


@pytest.fixture(scope="module")
def runs(cluster):
    """The further runs of a job that has failed once."""
    runs = queue.Queue()
    with cluster.store.watch(key=JobKeys("rates").running, kinds=["delete"]) as ends:

        @Schedule(cluster, ttl_s=60).every(hours=5)
        def rates(run):
            runs.put(run)
            raise ValueError("<b id=injected> no rates")

        next(ends)
    runs.get()
    return runs


def test_the_cli_shows_and_controls_jobs(runs, directory, capfd):
    """The list shows the next run, and the last run with its node, duration and error."""

    def jobs(*words, code=0):
        assert code == main(["jobs", *words, "--data-dir", str(directory)])
        return " ".join("".join(capfd.readouterr()).split())

    listed = jobs()
    for words in ("rates every 5 h in 5 h", " ago a ", "s failed", "ValueError: <b id=injected> no rates"):
        assert words in listed
    assert json.loads(jobs("pause", "rates", "--json"))["paused"]
    assert "paused" in jobs()
    assert not json.loads(jobs("resume", "rates", "--json"))["paused"]
    assert "the closest match is 'rates'" in jobs("run", "rats", code=1)
    assert "missing job name" in jobs("run", code=2)
    jobs("run", "rates")
    assert "rates" == runs.get(timeout=60).name


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], pytest.param(["--private"], marks=pytest.mark.long)])
def test_the_dashboard_needs_its_token_for_reading(runs, directory, options):
    """Without --write, the token does not allow changes."""
    with served(directory, *options) as address:
        assert address.endswith(f"#token={TOKEN}")
        for path in ("/api/overview", "/api/keys", "/api/key?key=a", "/api/runs?name=rates"):
            tokens = [{"Replikv_Token": TOKEN}, {"Authorization": f"Bearer {TOKEN}"}, {"Replikv_Token": "x"}, {}]
            assert [200, 200, 401, 401] == [ask(address, "GET", path, **token)[0] for token in tokens]
        for path in ("/api/put", "/api/delete", "/api/job"):
            assert 403 == ask(address, "POST", path, "{}", Replikv_Token=TOKEN)[0]


def press(browser, words):
    button = f"[...document.querySelectorAll('button')].find((each) => each.textContent === '{words}')"
    browser.until(f"({button}.click(), true)")


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_jobs_settings_and_locks_work_in_a_browser(cluster, runs, directory, tmp_path):
    """A job's buttons work, a secret is hidden, an invalid value is rejected, and a released lock is not shown as
    expired.
    """
    cluster.bind("s/", Shop())
    cluster.store.update({"s/password": "hunter2", "s/discount": 5})
    with Lock(cluster.store, "report"):
        pass
    with served(directory, "--write") as address, Browser(tmp_path) as browser:
        browser.show(address.partition("#")[0], 1400)
        browser.until("document.body.innerText.includes('This dashboard is private')")
        assert "no access" == browser.run("document.querySelector('#live').textContent")
        browser.run(f"location.hash = '#token={TOKEN}'")
        browser.until("document.querySelector('#jobs').innerText.includes('<b id=injected> no rates')")
        browser.run("document.querySelector('#internal').click()")
        browser.until("document.body.innerText.includes('released')")
        text = browser.run("document.body.innerText")
        assert [False, False] == [word in text for word in ("expired", "hunter2")]
        for words in ("Pause", "Resume", "Run now"):
            press(browser, words)
        assert "rates" == runs.get(timeout=60).name
        browser.run("location.hash = '#key=s/discount'")
        press(browser, "Edit")
        browser.run("document.querySelector('dialog textarea').value = '95'")
        press(browser, "Save")
        browser.until("document.querySelector('dialog').innerText.includes('s/discount: at most 90')")
