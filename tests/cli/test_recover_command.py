"""``replikv recover``: it prints what it will do and what may be lost, asks for confirmation, and prints the next
steps."""

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from replikv import Cluster, ConfigurationError, MemoryNetwork, MemoryTransport, StateMachine
from replikv.cli import main
from replikv.cli.recover import parse_members
from replikv.settings import Settings

SETTINGS = Settings(wal_segment_bytes=64 * 1024)


class Counter(StateMachine):
    """The smallest possible state machine."""

    def apply(self, position: int, command: bytes) -> bytes:
        return command

    def snapshot(self):  # type: ignore[no-untyped-def]  # nothing
        return iter(())

    def restore(self, chunks: object) -> None:
        pass


def open_cluster(directory: Path, machine: StateMachine | None = None) -> Cluster:
    return Cluster(data_dir=directory, transport=MemoryTransport(MemoryNetwork()), machine=machine, settings=SETTINGS)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a peer with a TCP address."""

    async def write() -> None:
        async with Cluster(
            "a",
            members={"a": "127.0.0.1:7001"},
            data_dir=tmp_path / "a",
            transport=MemoryTransport(MemoryNetwork()),
            settings=SETTINGS,
        ) as cluster:
            for number in range(3):
                await cluster.store.put(f"key/{number}", number)

    trio.run(write)
    return tmp_path / "a"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def words(text: str) -> str:
    """The text without its line breaks."""
    return " ".join(text.split())


@pytest.mark.slow
def test_a_recovered_peer_starts_as_the_output_describes(directory: Path) -> None:
    """The command runs as a subprocess, exits with 0, and keeps a copy of the original directory."""
    done = subprocess.run(
        [sys.executable, "-m", "replikv", "recover", directory, "--members", "a,b=127.0.0.1:7002", "--yes"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        env=os.environ,
    )
    assert (0, "") == (done.returncode, done.stderr)
    said = words(done.stdout)
    for part in (
        f"{directory} is the directory of 'a'.",
        "voters a log ends at term 1, index",
        "map 3 keys at revision 3",
        "becomes a new cluster, in which 'a', at 127.0.0.1:7001, is the only voter. - b may join it",
        "All writes that the old cluster acknowledged after index",
        "learners b",
        "map 3 keys at revision 1",
        "If you use continuous backup, move the old files out of its location",
        f"Start 'a' on {directory}. With Cluster.from_env() or members=, keep your configuration",
        "Start b with an empty data_dir.",
        "pass node_id, address and join=['127.0.0.1:7001']",
        "Revisions continue at 1",
    ):
        assert part in said
    (kept,) = directory.parent.glob("a.before-recover-*")
    assert f"kept {kept}, the original contents of {directory}" in said

    async def look() -> None:
        async with open_cluster(directory) as cluster:
            assert 2 == await cluster.store.get("key/2")
            assert {"a": "voter", "b": "learner"} == {name: one.role for name, one in cluster.status().members.items()}

    trio.run(look)


def test_recover_without_a_terminal_changes_nothing(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a terminal and ``--yes``, it describes the survivor on standard output, changes nothing, and exits with
    2."""
    monkeypatch.setattr(sys, "stdin", io.StringIO("yes\n"))
    assert 2 == main(["recover", str(directory), "--members", "a"])
    said = capsys.readouterr()
    assert "log         ends at term 1, index" in said.out
    assert "RECOVERED" not in said.out
    assert (
        "replikv recover: nothing was changed: there is no terminal to confirm on, and --yes was not given\n"
        == said.err
    )
    assert [directory] == list(directory.parent.iterdir())


@pytest.mark.parametrize(("answer", "code"), [("yes\n", 0), ("YES \n", 0), ("y\n", 1), ("\n", 1), ("", 1)])
def test_recover_asks_for_confirmation_at_a_terminal(
    directory: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    answer: str,
    code: int,
) -> None:
    """Only the answer "yes" confirms. End of input does not."""
    monkeypatch.setattr(sys, "stdin", Terminal(answer))
    assert code == main(["recover", str(directory), "--members", "a"])
    assert ("RECOVERED" if code == 0 else "Nothing was changed.") in capsys.readouterr().out
    assert (2 if code == 0 else 1) == len(list(directory.parent.iterdir()))


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        (["b=127.0.0.1:7002"], "is the directory of 'a', which is not among the members ['b']"),
        (["a", "b"], "the old cluster has no address for 'b'; add one, as in b="),
        (["a", "b=127.0.0.1"], "address '127.0.0.1' lacks a host or a port"),
        (["a,a"], "'a' appears twice in --members"),
        (["a", "b=127.0.0.1:7001"], "'a' and 'b' have the same address"),
    ],
)
def test_an_error_is_one_sentence_without_a_traceback(
    directory: Path, capsys: pytest.CaptureFixture[str], members: list[str], reason: str
) -> None:
    """The error goes to standard error, and the exit code is 1."""
    assert 1 == main(["recover", str(directory), "--yes", "--members", *members])
    said = capsys.readouterr()
    assert said.err.startswith("replikv recover: ")
    assert reason in said.err
    assert (1, "") == (said.err.count("\n"), said.out)


def test_a_missing_path_is_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The path is not created."""
    assert 1 == main(["recover", str(tmp_path / "typo"), "--members", "a", "--yes"])
    assert "nothing to recover" in capsys.readouterr().err
    assert [] == list(tmp_path.iterdir())


def test_recover_points_to_the_python_api_for_a_custom_state_machine(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The CLI does not have the application's code."""

    async def write() -> None:
        async with Cluster("a", data_dir=tmp_path / "a", machine=Counter(), settings=SETTINGS) as cluster:
            await cluster.propose(b"command")

    trio.run(write)
    assert 1 == main(["recover", str(tmp_path / "a"), "--members", "a", "--yes"])
    assert "replikv.offline.recover.recover(directory, members, machine=...)" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (["a"], {"a": None}),
        (["a,b=h:1"], {"a": None, "b": "h:1"}),
        (["a, b = h:1, c=h:2 d=h:3, "], {"a": None, "b": "h:1", "c": "h:2", "d": "h:3"}),
        (["a", " b"], {"a": None, " b": None}),
        (["a", "b=h:1", "c=[::1]:7001"], {"a": None, "b": "h:1", "c": "[::1]:7001"}),
    ],
)
def test_members_with_and_without_addresses_are_parsed(given: list[str], expected: dict[str, str | None]) -> None:
    """Members may be separated by commas or by spaces."""
    assert expected == parse_members(given)


@pytest.mark.parametrize("member", ["a=http://ann:hunter2@h:1", "http://ann:hunter2@h:1"])
def test_an_error_about_a_member_does_not_reveal_its_password(member: str) -> None:
    with pytest.raises(ConfigurationError, match="URL") as raised:
        parse_members([member])
    assert "hunter2" not in str(raised.value)


def test_an_empty_address_is_refused() -> None:
    """An equals sign must be followed by an address."""
    with pytest.raises(ConfigurationError, match="address ''"):
        parse_members(["a="])
