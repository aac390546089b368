"""Listings and dry runs mask credentials, and no script takes the asterisks for data."""

import dataclasses
import importlib
import json
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pydantic import SecretStr
from support.mixed_releases import release
from support.releases import LATEST
from terminals import on_terminal

from replikv import Settings
from replikv.blocking import Cluster
from replikv.cli import main
from replikv.masking import HIDDEN

CREDENTIAL, SECRET = "a-credential", "a-declared-secret"

VALUES = {"s/api_token": CREDENTIAL, "s/db": f"pg://ann:{CREDENTIAL}@db", "s/discount": 5, "s/word": SECRET}


@dataclasses.dataclass
class Shop:
    api_token: str = ""
    db: str = ""
    discount: int = 0
    word: SecretStr | None = None


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "a"))


@pytest.fixture(params=["bound", "another service's"])
def shop(request, tmp_path):
    """A running cluster with settings, which its process may not have bound."""
    options = {"data_dir": tmp_path / "a", "settings": Settings(election_timeout_s=100)}
    with Cluster("a", **options) as cluster:
        cluster.bind("s/", Shop())
        cluster.store.update(VALUES)
        if request.param == "bound":
            yield cluster
            return
    with Cluster("a", **options) as cluster:
        cluster.store.barrier()
        yield cluster


def dump(values):
    Path("file.json").write_text(json.dumps(values))
    return "file.json"


def test_a_piped_listing_that_masks_something_fails(shop, run_collapsed):
    for words in (["get", "s/", "--prefix"], ["get", "s/", "--prefix", "--json"], ["ls", "--json"]):
        out, err = run_collapsed(*words, code=9)
        assert (4, 3, False, False) == (out.count("\n"), out.count(HIDDEN), CREDENTIAL in out, SECRET in out)
        assert "s/api_token and 2 more are masked (--reveal shows credentials" in err
        out, err = run_collapsed(*words, "--reveal", code=9)
        assert (2, False) == (out.count(CREDENTIAL), SECRET in out)
        assert "s/word is masked (only 'replikv export'" in err
    assert [f"s/api_token\t{CREDENTIAL}\n", ""] == run_collapsed("get", "s/a", "--prefix", "--reveal")
    assert ["s/discount\t5\n", ""] == run_collapsed("get", "s/di", "--prefix")
    assert ["\n".join(VALUES) + "\n", ""] == run_collapsed("ls")


def test_get_and_exports_keep_their_values(shop, run_collapsed):
    assert [f"{CREDENTIAL}\n", ""] == run_collapsed("get", "s/api_token")
    assert f"{HIDDEN}\n" == run_collapsed("get", "s/word", "--reveal", code=9)[0]
    run_collapsed("backup", "backup")
    exported = run_collapsed("export", "backup")[0]
    assert (True, True) == (CREDENTIAL in exported, SECRET in exported)


def test_a_terminal_gets_a_hint_but_no_error(shop, monkeypatch):
    codes = []
    monkeypatch.setattr("terminals.main", lambda words: codes.append(main(words)))
    shown = on_terminal(monkeypatch, "get", "s/", "--prefix")
    assert ([0], False, True) == (codes, CREDENTIAL in shown, "--reveal" in shown)


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_piped_watch_stops_before_a_masked_value(shop, run_collapsed, options):
    interrupt = signal.getsignal(signal.SIGINT)
    try:
        out, err = run_collapsed("watch", "s/", "--prefix", "--snapshot", *options, code=9)
        assert ("", True, True) == (out, "--reveal" in err, "--keys-only" in err)
        out, err = run_collapsed("watch", "s/", "--prefix", "--snapshot", "--reveal", *options, code=9)
        assert (3, 2, False, True) == (out.count("\n"), out.count(CREDENTIAL), HIDDEN in out, "s/word is" in err)
    finally:
        signal.signal(signal.SIGINT, interrupt)


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_watch_without_values_reports_every_change(tmp_path, capsys, options):
    out = ""
    with ThreadPoolExecutor() as pool, Cluster("a", data_dir=tmp_path / "a") as cluster:
        cluster.bind("s/", Shop())
        cluster.store.update(VALUES)
        watch = pool.submit(main, ["watch", "s/", "--prefix", "--snapshot", "--keys-only", *options])
        while "s/word" not in out and not watch.done():
            cluster.store.barrier()
            out += capsys.readouterr().out
    assert (6, False, False) == (watch.result(), HIDDEN in out, CREDENTIAL in out)


def test_masked_lines_cannot_be_imported(shop, run_collapsed):
    lines = run_collapsed("ls", "s/db", "--json", code=9)[0]
    Path("file").write_text(f'{{"format": "replikv-export", "format-version": 1}}\n{lines}')
    assert "line 2: the value is masked" in run_collapsed("import", "file", code=1)[1]


def test_a_dry_run_masks_old_and_new_values_and_succeeds(shop, run_collapsed):
    file = dump({key: value + value for key, value in VALUES.items()} | {"other/pwd": CREDENTIAL})
    out, err = run_collapsed("import", file, "--dry-run")
    assert (False, False, True, True) == (CREDENTIAL in out, SECRET in out, "5 -> 10" in out, "--reveal" in err)
    out, err = run_collapsed("import", file, "--dry-run", "--reveal")
    assert (7, False, False) == (out.count(CREDENTIAL), SECRET in out, "masked" in err)
    shop.store.delete("s/word")
    assert SECRET not in run_collapsed("import", file, "--dry-run", "--reveal")[0]


def test_a_dry_run_for_a_new_cluster_masks_what_an_export_declares(shop, run_collapsed):
    run_collapsed("backup", "backup")
    Path("export").write_text(run_collapsed("export", "backup")[0])
    words = ["import", "export", "--dry-run", "--data-dir", "new", "--node-id", "a"]
    out = run_collapsed(*words)[0]
    assert (False, False, True) == (CREDENTIAL in out, SECRET in out, "s/discount: 5" in out)
    out = run_collapsed(*words, "--reveal")[0]
    assert (True, False) == (CREDENTIAL in out, SECRET in out)


def declare(cluster, **parts):
    """Store what a service on another host has declared about the prefix ``o/``."""
    cluster.store["_replikv/secrets/o/"] = {"format": 1, "fields": {}, "secrets": [], "not_secret": []} | parts


def test_prune_keeps_what_another_service_has_declared(cluster, run_collapsed):
    declare(cluster, secrets=["word"], fields={"word": False, "login": True, "old": False})
    cluster.store.update({"o/word": SECRET, "o/login": CREDENTIAL, "o/old": 1, "o/new": 1})
    words = ["import", dump({"new": 2}), "--prefix", "o/", "--prune"]
    out = "".join(run_collapsed(*words, "--dry-run", "--reveal"))
    assert (2, False, False) == (out.count("kept o/"), CREDENTIAL in out, SECRET in out)
    run_collapsed(*words)
    assert ["o/login", "o/new", "o/word"] == [key for key in cluster.store if key.startswith("o/")]


@pytest.mark.parametrize("prefix", ["", "copy/"])
@pytest.mark.parametrize("evidence", ["declaration", "history"])
def test_the_secrets_of_an_export_stay_hidden_in_a_cluster_that_does_not_know_them(
    cluster, run_collapsed, prefix, evidence
):
    if evidence == "declaration":
        declare(cluster, secrets=["word"])
    else:
        cluster.store[f"_replikv/history/o/word@{1:020}"] = {"format": 1, "old": None, "new": {"omitted": "secret"}}
    cluster.store["o/word"] = cluster.store["_replikv/last-right/o/word"] = SECRET
    run_collapsed("backup", "backup")
    Path("export").write_text(run_collapsed("export", "backup")[0])
    for each in "o/", "_replikv/":
        cluster.store.delete_prefix(each)
    declare(cluster)
    words = ["import", "export", "--prefix", prefix]
    for more in [], ["--node-id", "a", "--data-dir", "new"]:
        assert SECRET not in "".join(run_collapsed(*words, *more, "--dry-run", "--reveal"))
    for _ in range(2):
        run_collapsed(*words)
    assert SECRET == cluster.store[f"{prefix}o/word"]
    for each in "", "_replikv/":
        assert SECRET not in "".join(run_collapsed("get", each, "--prefix", "--reveal", code=9))
    run_collapsed(*words, "--node-id", "a", "--data-dir", "new")
    own = "secrets" if evidence == "declaration" else "history"
    assert f'"_replikv/{own}/{prefix}o/' in run_collapsed("export", "new")[0]


def test_a_refused_import_declares_nothing(cluster, run_collapsed):
    lines = [{"format": "replikv-export", "format-version": 1}, {"key": "word", "value": SECRET}]
    lines += [{"key": f"_replikv/history/word@{1:020}", "value": {"old": None, "new": {"omitted": "secret"}}}]
    Path("export").write_text("\n".join(map(json.dumps, lines)))
    cluster.store[f"_replikv/history/o/unbound@{1:020}"] = cluster.store["o/unbound"] = 1
    revision = cluster.store.revision
    assert "no process on this host" in run_collapsed("import", "export", "--prefix", "o/", "--prune", code=1)[1]
    assert revision == cluster.store.revision


def test_an_export_does_not_replace_the_clusters_list_of_secrets(cluster, run_collapsed):
    declare(cluster)
    run_collapsed("backup", "backup")
    Path("export").write_text(run_collapsed("export", "backup")[0])
    declare(cluster, secrets=["word"])
    cluster.store["o/word"] = SECRET
    run_collapsed("import", "export")
    run_collapsed("get", "o/word", code=9)


@pytest.mark.slow
def test_the_previous_release_is_never_asked_for_a_listing_that_it_cannot_mask(tmp_path, run_collapsed):
    old = importlib.import_module(f"{release(LATEST).__name__}.blocking")
    with old.Cluster("a", data_dir=tmp_path / "a") as cluster:
        cluster.bind("s/", Shop())
        cluster.store.update(VALUES)
        for words in (["get", "s/", "--prefix"], ["ls", "--json"]):
            out, err = run_collapsed(*words, code=1)
            assert ("", True) == (out, "0.7.0, which cannot mask credentials" in err)
            assert SECRET not in run_collapsed(*words, "--reveal", code=9)[0]
        with ThreadPoolExecutor() as pool:
            assert 1 == pool.submit(main, ["watch"]).result()
        assert f"{CREDENTIAL}\n" == run_collapsed("get", "s/api_token")[0]
        for words in (["ls"], ["backup", "backup"], ["doctor"]):
            run_collapsed(*words)

        words = ["import", dump({"api_token": CREDENTIAL * 2, "word": SECRET * 2}), "--prefix", "s/", "--prune"]
        out, err = run_collapsed(*words, "--dry-run")
        assert (False, False, True) == (CREDENTIAL in out, SECRET in out, "values are not shown" in err)
        out = run_collapsed(*words, "--dry-run", "--reveal")[0]
        assert (True, False) == (CREDENTIAL in out, SECRET in out)
        assert "2 changed, 0 unchanged, 1 deleted, 1 kept" in run_collapsed(*words)[0]
