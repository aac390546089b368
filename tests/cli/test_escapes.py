"""No command writes a terminal control character that came from a key, a value, a file or an argument."""

import contextlib
import json
import re
from pathlib import Path

import pytest
from rich.text import Text
from terminals import on_terminal

import replikv.cli
from replikv.cli import main
from replikv.cli.client.output import console

TITLE = "\x1b]0;title\x07\x9b2J\n::error::"
"""Sets the window's title, clears the screen, and forges a line of a CI log."""

NEW = ["--data-dir", "new", "--node-id", "a"]


@pytest.mark.parametrize(
    "words",
    [
        ["import", "keys.json", *NEW],
        ["import", "keys.json", *NEW, "--dry-run"],
        ["import", TITLE, *NEW],
        ["export", TITLE],
        ["verify", TITLE],
        ["restore", TITLE, "--check"],
        ["recover", TITLE, "--members", "a"],
        ["run", "--config", TITLE],
        ["verify", "a", TITLE],
        ["get", "a", TITLE, "--data-dir", "a"],
        ["get", "a", "--data-dir", TITLE],
    ],
    ids=lambda words: " ".join(words).replace(TITLE, "TITLE"),
)
def test_errors_escape_what_they_quote(words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    Path("keys.json").write_text(json.dumps({TITLE: {"a": 1}, f"{TITLE}/a": 2}))
    with contextlib.suppress(SystemExit):
        assert main(words)
    output = "".join(capsys.readouterr())
    assert r"\x1b]0;title\x07\x9b2J\n::error::" in output
    assert output.replace("\n", "").isprintable()


def test_data_is_exact_in_a_pipe_and_escaped_on_a_terminal(cluster, tmp_path, monkeypatch, capsysbinary):
    cluster.store.update({"text": TITLE, "bytes": b"\x1b\xff\r\n"})
    backup = str(tmp_path / "backup")
    assert [0, 0, 0] == [main(["backup", backup]), main(["get", "text"]), main(["get", "bytes"])]
    assert TITLE.encode() + b"\n\x1b\xff\r\n" == capsysbinary.readouterr().out
    assert 0 == main(["export", backup])
    piped = capsysbinary.readouterr().out
    assert "\x9b".encode() in piped

    shown = on_terminal(monkeypatch, "export", backup)
    assert shown.replace("\r\n", "").isprintable()
    assert [*map(json.loads, piped.splitlines())] == [*map(json.loads, shown.splitlines())]
    assert on_terminal(monkeypatch, "get", "text").replace("\r\n", "").isprintable()


def test_the_console_escapes_text_that_a_command_has_not(capsys):
    console().print(Text("\x1b[2J\x9b"))
    assert "\\x1b[2J\\x9b\n" == capsys.readouterr().out


def test_commands_have_no_other_way_to_write():
    """Ruff forbids ``print``, unless it is given another file."""
    writers = re.compile(
        r"(?<![\w.])print\(|std(out|err)\.(write|buffer)|click\.s?echo|Console\(|ArgumentParser\(|\binput\([^)]"
    )
    root = Path(replikv.cli.__file__).parent
    found = {path.name for path in root.rglob("*.py") if writers.search(path.read_text("utf-8"))}
    assert {"escapes.py", "output.py"} == found
