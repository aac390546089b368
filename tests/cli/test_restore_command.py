"""``replikv restore``, ``export`` and ``import``: their output is accurate, and each error is one sentence."""

import io
import json
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from replikv import Cluster
from replikv.cli import main


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    path = tmp_path / "the.backup"

    async def write() -> None:
        async with Cluster("a") as cluster:
            await cluster.store.update({"a": 1, "b": b"\xff", "ü": "ß"})
            await cluster.backup(path)

    trio.run(write)
    return path


def words(text: str) -> str:
    """The text without its line breaks."""
    return " ".join(text.split())


def read(directory: Path) -> dict[str, object]:
    """The map of a peer that is started with this directory."""
    items: dict[str, object] = {}

    async def look() -> None:
        async with Cluster(data_dir=directory) as cluster:
            await cluster.store.barrier()
            items.update(cluster.store.items())

    trio.run(look)
    return items


def test_check_describes_a_backup_or_its_damage(backup: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert 0 == main(["restore", str(backup), "--check"])
    said = words(capsys.readouterr().out)
    assert f"{backup} is intact." in said
    assert "written by a, at 20" in said
    assert "map 3 keys at revision 1 contents without an application state machine" in said
    backup.write_bytes(backup.read_bytes()[:-1])
    assert 1 == main(["restore", str(backup), "--check"])
    assert f"replikv restore: the backup {backup} is damaged at byte" in capsys.readouterr().err


def test_a_restored_peer_starts_as_the_output_describes(
    backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "new"
    assert 0 == main(["restore", str(backup), "--data-dir", str(directory), "--node-id", "n"])
    said = words(capsys.readouterr().out)
    for part in (
        "RESTORED cluster",
        "voters n at no address map 3 keys at revision 1",
        "If you use continuous backup, move the old files out of its location",
        f"Start 'n' on {directory}. With Cluster.from_env() or members=, keep your configuration",
        "Other peers can join only if this one has an address",
        "Revisions continue at 1",
    ):
        assert part in said
    assert {"a": 1, "b": b"\xff", "ü": "ß"} == read(directory)


def test_restore_names_the_other_peers_to_restore(
    backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The peer's own address may be given in either ``--members`` or ``--address``."""
    members = ["--members", "a=127.0.0.1:7001,b=127.0.0.1:7002", "c=127.0.0.1:7003"]
    assert 0 == main(["restore", str(backup), "--data-dir", str(tmp_path / "a"), "--node-id", "a", *members])
    first = words(capsys.readouterr().out)
    assert "voters a at 127.0.0.1:7001, b at 127.0.0.1:7002, c at 127.0.0.1:7003" in first
    assert "Restore the same backup for b, c, with the same --members, and start them the same way." in first
    own = ["--node-id", "c", "--address", "127.0.0.1:7003", "--listen", "127.0.0.1:7004"]
    members = ["--members", "a=127.0.0.1:7001", "b=127.0.0.1:7002", "c"]
    assert 0 == main(["restore", str(backup), "--data-dir", str(tmp_path / "c"), *own, *members])
    assert first.split()[2] == words(capsys.readouterr().out).split()[2]
    assert 0 == main(["restore", str(backup), "--data-dir", str(tmp_path / "d"), *own])
    assert "join=['127.0.0.1:7003']" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ([], "--data-dir and --node-id are required; to only check the backup, add --check"),
        (["--data-dir", "new", "--node-id", "b", "--members", "a=h:1"], "'b' is not among the members ['a']"),
        (
            ["--data-dir", "new", "--node-id", "a", "--members", "a=h:1", "--address", "h:2"],
            "--address h:2 contradicts",
        ),
        (["--data-dir", "new", "--node-id", "a", "--members", "a=h:1", "b"], "'b' has no address"),
        (["--data-dir", "new", "--node-id", "a", "--address", "h"], "address 'h' lacks a host or a port"),
        (["--data-dir", "new", "--node-id", "\n"], "a node id must be a str of 1 to"),
        (["--data-dir", ".", "--node-id", "a"], "is not empty (it contains 'the.backup')"),
    ],
)
def test_an_error_is_one_sentence_without_a_traceback(
    backup: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    reason: str,
) -> None:
    """The error goes to standard error, the exit code is 1, and no directory is created."""
    monkeypatch.chdir(backup.parent)
    assert 1 == main(["restore", backup.name, *arguments])
    said = capsys.readouterr()
    assert said.err.startswith("replikv restore: ")
    assert reason in said.err
    assert (1, "") == (said.err.count("\n"), said.out)
    assert [backup] == list(backup.parent.iterdir())


def test_the_wrong_kind_of_file_is_identified_and_the_right_command_suggested(
    backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An export given to ``restore``, or a backup given to ``import``, is not reported as damage."""
    assert 0 == main(["export", str(backup)])
    export = tmp_path / "export"
    export.write_text(capsys.readouterr().out, "utf-8")
    own = ["--data-dir", str(tmp_path / "new"), "--node-id", "a"]
    for command, file, words in (
        ("restore", export, "is an export, not a backup; use 'replikv import' to create a cluster from it"),
        ("export", export, "is an export, not a backup"),
        ("import", backup, "this is a backup, not an export; use 'replikv restore' to create a cluster from it"),
        ("restore", tmp_path, "is a directory, not a backup"),
    ):
        assert 1 == main([command, str(file), *(own if command != "export" else ())])
        assert words in capsys.readouterr().err
    assert not (tmp_path / "new").exists()


def test_an_export_can_be_imported(
    backup: Path, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The import reads a file or standard input. The directory that it creates can be exported again."""
    assert 0 == main(["export", str(backup)])
    lines = capsysbinary.readouterr().out
    assert "ß".encode() in lines
    assert [3, "a", "b", "ü"] == [line.get("key", line.get("keys")) for line in map(json.loads, lines.splitlines())]
    (tmp_path / "lines").write_bytes(lines)
    own = ["--node-id", "n", "--address", "127.0.0.1:7001"]
    assert 0 == main(["import", str(tmp_path / "lines"), "--data-dir", str(tmp_path / "1"), *own])
    assert b"IMPORTED" in capsysbinary.readouterr().out
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(lines)))
    assert 0 == main(["import", "-", "--data-dir", str(tmp_path / "2"), "--node-id", "n"])
    assert {"a": 1, "b": b"\xff", "ü": "ß"} == read(tmp_path / "2")
    capsysbinary.readouterr()
    assert 0 == main(["export", str(tmp_path / "2")])
    assert [1, b"\xff", "ß"] == list(values_of(capsysbinary.readouterr().out))


def values_of(lines: bytes) -> list[object]:
    return [
        bytes([255]) if line["value"] == {"$bytes": "/w=="} else line["value"]
        for line in map(json.loads, lines.splitlines()[1:])
    ]


def test_an_import_of_invalid_lines_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The error names the file and the line, and no directory is created."""
    lines = tmp_path / "lines"
    lines.write_text('{"format": "replikv-export", "format-version": 1}\n{"key": "a", "value": {"$x": 1}}\n')
    assert 1 == main(["import", str(lines), "--data-dir", str(tmp_path / "new"), "--node-id", "a"])
    said = capsys.readouterr().err
    assert f"replikv import: {lines}, line 2: unknown tag '$x'" in said
    assert said.endswith("nothing was imported\n")
    lines.write_text('{"format": "replikv-export", "format-version": 1}\n{"key": "a", "value": "long"}\n')
    limited = ["--value-bytes-max", "4"]
    assert 1 == main(["import", str(lines), "--data-dir", str(tmp_path / "new"), "--node-id", "a", *limited])
    assert "line 2: the value is larger than 4 bytes" in capsys.readouterr().err
    assert 1 == main(["import", str(tmp_path / "typo"), "--data-dir", str(tmp_path / "new"), "--node-id", "a"])
    assert f"cannot open {tmp_path / 'typo'}" in capsys.readouterr().err
    assert [lines] == list(tmp_path.iterdir())


@pytest.mark.slow
def test_export_exits_quietly_on_a_closed_pipe(tmp_path: Path) -> None:
    """When the reader closes the pipe, as ``head`` does, there is no traceback."""
    path = tmp_path / "large.backup"

    async def write() -> None:
        async with Cluster("a") as cluster:
            for number in range(8):
                await cluster.store.put(f"{number}", "." * 500_000)
            await cluster.backup(path)

    trio.run(write)
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-m", "replikv", "export", path], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert b"replikv-export" in process.stdout.readline()
        process.stdout.close()
        assert b"" == process.stderr.read()
    assert 1 == process.returncode


def test_keys_with_a_lease_are_left_out_and_counted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """``export`` and ``import`` report the number of these keys on standard error."""

    async def write() -> None:
        async with Cluster("a") as cluster, cluster.store.lease() as lease:
            await cluster.store.put("a", 1)
            await cluster.store.update({"b": 2, "c": 3}, lease=lease)
            await cluster.backup(tmp_path / "backup")

    trio.run(write)
    capsys.readouterr()
    assert 0 == main(["export", str(tmp_path / "backup")])
    said = capsys.readouterr()
    assert ["a"] == [json.loads(line)["key"] for line in said.out.splitlines()[1:]]
    assert said.err.startswith("replikv export: 2 keys with a lease were left out (locks, leaderships, services, etc.)")
    old = '{"format": "replikv-export", "format-version": 1}\n{"key": "b", "value": 2, "lease": 1}\n'
    (tmp_path / "old").write_text(old)
    assert 0 == main(["import", str(tmp_path / "old"), "--data-dir", str(tmp_path / "new"), "--node-id", "a"])
    assert "map 0 keys at revision 1000000000; 1 key with a lease was left out" in words(capsys.readouterr().out)
