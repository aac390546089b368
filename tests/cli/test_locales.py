"""CLI commands neither lose text nor crash in locales that cannot represent every character."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from replikv.blocking import Cluster, Store

pytestmark = pytest.mark.linux("only there does the locale determine how arguments are encoded")

ASCII = {"LC_ALL": "C"}
TEXT = "Zoë 東京"


def replikv(locale: dict[str, str], *words: str | bytes, given: str = "", code: int = 0) -> bytes:
    """Run a command, and return all that it writes."""
    done = subprocess.run(
        [sys.executable, "-m", "replikv", *words],
        env={**os.environ, "PYTHONUTF8": "", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": "", **locale},
        input=given.encode(),
        capture_output=True,
        check=False,
    )
    assert (code, False) == (done.returncode, b"Traceback" in done.stderr), done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def latin(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables of a locale with Latin-1, which Python uses only if UTF-8 mode is off."""
    directory = tmp_path_factory.mktemp("locales")
    words = ["localedef", "-i", "de_DE", "-f", "ISO-8859-1", str(directory / "de_DE")]
    if not shutil.which("localedef") or subprocess.run(words, capture_output=True, check=False).returncode:
        pytest.skip("this machine cannot build locales")
    return {"LOCPATH": str(directory), "LC_ALL": "de_DE", "PYTHONUTF8": "0"}


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """The map of the peer that the commands talk to."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "Zoë"))
    with Cluster("a", data_dir=tmp_path / "Zoë") as cluster:
        yield cluster.store


@pytest.mark.slow
@pytest.mark.parametrize("name", ["C", "POSIX"])
def test_an_ascii_locale_is_treated_as_utf_8(store: Store, tmp_path: Path, name: str) -> None:
    """This applies to keys, values, file names and output."""
    locale = {"LC_ALL": name}
    replikv(locale, "put", TEXT, TEXT)
    assert {TEXT: TEXT} == dict(store.items())
    assert TEXT in replikv(locale, "ls", "Zoë").decode()
    file = tmp_path / "Zoë.json"
    file.write_text(json.dumps({"name": TEXT}), "utf-8")
    assert TEXT in replikv(locale, "import", "--dry-run", str(file)).decode()


@pytest.mark.slow
def test_output_escapes_characters_that_its_encoding_cannot_represent(store: Store) -> None:
    """No character is dropped or replaced by a question mark."""
    output = replikv({"PYTHONIOENCODING": "ascii"}, "import", "--dry-run", "-", given=json.dumps({"name": TEXT}))
    assert rb"Zo\xeb \u6771\u4eac" in output


@pytest.mark.slow
def test_a_program_under_a_lock_gets_its_arguments_and_its_locale(store: Store) -> None:
    """They are passed on byte for byte."""
    words = ("lock", TEXT, "--", "sh", "-c", 'echo "$0 $LC_ALL"', b"\xeb\xc3\xab")
    assert b"\xeb\xc3\xab C\n" == replikv(ASCII, *words)


@pytest.mark.slow
def test_arguments_use_the_locales_encoding_and_data_uses_utf_8(store: Store, latin: dict[str, str]) -> None:
    """A value therefore survives a round trip through a pipe or a file."""
    key = "Zoë".encode("latin-1")
    replikv(latin, "put", key, "-", given=TEXT)
    assert {"Zoë": TEXT} == dict(store.items())
    assert f"{TEXT}\n" == replikv(latin, "get", key).decode()
    assert TEXT == json.loads(replikv(latin, "get", key, "--json"))["value"]
    assert key + rb" \u6771\u4eac" in replikv(latin, "import", "--dry-run", "-", given=json.dumps({"name": TEXT}))


@pytest.mark.slow
def test_arguments_that_are_not_valid_text_are_rejected(store: Store) -> None:
    """Nothing is stored."""
    replikv(ASCII, "put", b"Zo\xeb", "1", code=1)
    replikv(ASCII, "put", "name", b"Zo\xeb", code=1)
    replikv(ASCII, "import", "--prefix", b"Zo\xeb/", "-", given='{"name": 1}', code=1)
    assert {} == dict(store.items())


@pytest.mark.slow
def test_an_ascii_locale_without_utf_8_mode_rejects_other_characters(store: Store) -> None:
    """They are not stored in a mangled form."""
    locale = ASCII | {"PYTHONUTF8": "0"}
    replikv(locale, "put", TEXT, "1", code=1)
    replikv(locale, "put", "name", TEXT, code=1)
    assert {} == dict(store.items())
