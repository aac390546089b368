"""The CLI commands that talk to a running peer: their effects, output and exit codes. All tests share one peer."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time

import pytest
from support.systems import WINDOWS
from support.tiers import slow
from terminals import on_terminal, open_keyboard

from replikv import Settings
from replikv.blocking import Cluster
from replikv.cli import main
from replikv.cli.client.command import Exit
from replikv.cli.client.members import member_table
from replikv.cli.client.output import console
from replikv.cli.suggestions import CLIENT_COMMANDS

PYTHON = (sys.executable, "-S", "-c")
"""Runs a script on any system, and starts quickly."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A peer on disk, with its control socket. Its doctor does not mind pauses of a busy machine."""
    directory = tmp_path_factory.mktemp("peer") / "a"
    with Cluster("a", data_dir=directory, settings=Settings(election_timeout_s=100)) as cluster:
        cluster.wait_leader()
        os.environ["REPLIKV_DATA_DIR"] = str(directory)
        yield cluster
        del os.environ["REPLIKV_DATA_DIR"]


@pytest.fixture
def store(cluster):
    """The map, empty."""
    cluster.store.delete_prefix("")
    return cluster.store


@pytest.fixture
def asked(capfdbinary):
    """Run a command; returns its exit code and its output."""

    def run(*words):
        capfdbinary.readouterr()
        code = main([*words])
        return code, capfdbinary.readouterr().out.decode()

    return run


# -- the map -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("word", "options", "value"),
    [
        ("true", [], True),
        ('{"a": [1, 2.5]}', [], {"a": [1, 2.5]}),
        ('"12"', [], "12"),
        ("hello", [], "hello"),
        ("1.10", [], "1.10"),
        ("007", [], "007"),
        (str(2**63), [], 2**63),
        (str(2**64), [], str(2**64)),
        ("NaN", [], "NaN"),
        ("", [], ""),
        pytest.param("[" * 100_000, [], "[" * 100_000, id="deeply nested"),
        ("12", ["--text"], "12"),
        ("12", ["--bytes"], b"12"),
        ('{"$date": "2024-02-29"}', ["--text"], '{"$date": "2024-02-29"}'),
    ],
)
def test_put_parses_its_argument_as_json_only_if_that_is_lossless(store, asked, word, options, value):
    """Otherwise, it is stored as text. ``get`` prints what was put."""
    assert (0, "") == asked("put", "a", word, *options)
    assert value == store["a"]
    assert type(value) is type(store["a"])
    printed = word.strip('"') if word.startswith('"') else word
    assert (0, printed if options == ["--bytes"] else f"{printed}\n") == asked("get", "a")


def test_put_reads_a_value_from_standard_input(store, asked, monkeypatch, tmp_path):
    """``-`` reads text, JSON or bytes."""
    for data, options, value in [
        (b'{"a":\n1}\n', [], {"a": 1}),
        (b"hello\n", [], "hello\n"),
        (b"\xff", ["--bytes"], b"\xff"),
    ]:
        (tmp_path / "file").write_bytes(data)
        with (tmp_path / "file").open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            assert (0, "") == asked("put", "a", "-", *options)
        assert value == store["a"]
    with (tmp_path / "file").open() as file:
        monkeypatch.setattr(sys, "stdin", file)
        assert (Exit.USAGE, "") == asked("put", "a", "-")


def test_reads_and_deletes_report_missing_keys_by_exit_code(store, asked):
    """With ``--json``, each line of output is one entry."""
    revision = store.update({"a/1": 1, "a/2": "two", "b\n": b"\x01"})
    assert (0, "a/1\t1\na/2\ttwo\n") == asked("get", "a/", "--prefix")
    assert (0, "a/2\na/1\n") == asked("ls", "a/", "--reverse")
    assert (0, "a/1\na/2\nb\\n\n") == asked("ls", "--local")
    code, written = asked("ls", "--json", "--limit", "1")
    assert (0, {"key": "a/1", "value": 1, "mod_revision": revision}) == (
        code,
        {name: json.loads(written)[name] for name in ("key", "value", "mod_revision")},
    )
    assert (Exit.NOT_FOUND, "") == asked("get", "c")
    assert (Exit.NOT_FOUND, "") == asked("get", "c", "--prefix")
    assert (Exit.NOT_FOUND, "") == asked("del", "c")
    assert (0, '{"deleted": 2}\n') == asked("del", "a/", "--prefix", "--json")
    assert (0, "1\n") == asked("get", "a/1", "--revision", str(revision))
    for wrong in (["--prefix", ""], [], ["--all", "a"]):
        assert (Exit.USAGE, "") == asked("del", *wrong)
    assert (0, "") == asked("del", "--all")
    assert not store


def test_put_supports_if_revision_and_ttl(store, asked):
    assert (0, "") == asked("put", "a", "1", "--if-revision", "0", "--ttl", "2h")
    assert 7200 == store.time_to_live(store.entry("a").lease).ttl_s
    assert (Exit.COMPARE_FAILED, '{"revision": null}\n') == asked("put", "a", "2", "--if-revision", "0", "--json")
    assert 1 == store["a"]
    assert (Exit.USAGE, "") == asked("put", "a", "1", "--ttl", "soon")
    assert (Exit.FAILED, "") == asked("put", "a", '{"$date": "soon"}')


def test_control_characters_and_markup_in_keys_and_values_are_printed_as_text(store, monkeypatch):
    store["[red]a\x1b]0;title\x07"] = "[bold]\x1b[2J\x9b2J\u202ex\n"
    store["b"] = ["\x9b2J"]
    for words in (["ls"], ["get", "", "--prefix"], ["get", "[red]a\x1b]0;title\x07"], ["get", "b"]):
        written = on_terminal(monkeypatch, *words).replace("\x1b[36m", "").replace("\x1b[0m", "")
        assert "[bold]\\x1b[2J\\x9b2J\\u202ex" in written or "[red]a\\x1b]0;title\\x07" in written or "\\x9b" in written
        assert not set(written) & {"\x1b", "\x07", "\x9b", "\u202e"}


def test_changes_are_confirmed_only_on_a_terminal(store, asked, monkeypatch):
    """A cron job that succeeds prints nothing."""
    assert "a was stored at revision" in on_terminal(monkeypatch, "put", "a", "1")
    assert "there is no key b" in on_terminal(monkeypatch, "get", "b")
    assert (0, "") == asked("put", "a", "1")


# -- holding -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("what", "prefix"), [("lock", "locks/"), ("lead", "_replikv/leading/")])
def test_a_command_runs_while_its_lock_is_held(store, asked, what, prefix):
    """The command receives the fencing token, and its exit code is passed on. The lock is free as soon as ``replikv``
    exits.
    """
    for code in (0, 7):
        script = f"import os; assert os.environ['REPLIKV_TOKEN']; print(end='token'); raise SystemExit({code})"
        assert (code, "token") == asked(what, "x", "--", *PYTHON, script)
        assert [] == list(store.keys(prefix))
    if not WINDOWS:
        assert (128 + signal.SIGKILL, "") == asked(what, "x", "--", "sh", "-c", "kill -9 $$")
    assert (127, "") == asked(what, "x", "--", "there-is-no-such-command")
    with store.lease() as lease:
        store.put(f"{prefix}x/{lease.id:x}", "somebody", lease=lease)
        assert (Exit.NOT_HELD, "") == asked(what, "x", "--no-wait", "--", "echo", "never")


def test_losing_the_lock_terminates_the_command(store, capfd, tmp_path):
    """The command receives SIGTERM, and the exit code reports the loss."""
    runs = tmp_path / "runs"

    def lose():
        while not runs.exists():
            time.sleep(0.01)
        store.delete_prefix("locks/")

    loser = threading.Thread(target=lose)
    loser.start()
    script = "import sys, time; open(sys.argv[1], 'w').close(); time.sleep(600)"
    assert Exit.NOT_HELD == main(["lock", "x", "--", *PYTHON, script, str(runs)])
    loser.join()
    assert "the lock x was lost: " in capfd.readouterr().err


@pytest.mark.posix("sends SIGTERM")
def test_sigterm_is_forwarded_to_the_command(store):
    """The command decides how to handle it."""
    script = 'trap "exit 9" TERM; echo ready; while :; do sleep 0.05; done'
    words = [sys.executable, "-m", "replikv", "lock", "x", "--", "sh", "-c", script]
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert b"ready\n" == process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        assert 9 == process.wait(30)


@pytest.mark.portable
@pytest.mark.linux("sends a signal to one thread of another process")
def test_a_signal_that_another_thread_receives_reaches_the_command(store):
    script = 'trap "exit 9" TERM; sleep 0.2; echo ready; for i in $(seq 400); do sleep 0.05; done'
    words = [sys.executable, "-m", "replikv", "lock", "x", "--", "sh", "-c", script]
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert b"ready\n" == process.stdout.readline()
        while not (threads := {int(name) for name in os.listdir(f"/proc/{process.pid}/task")} - {process.pid}):
            time.sleep(0.01)
        os.kill(threads.pop(), signal.SIGTERM)
        assert 9 == process.wait(30)


@pytest.mark.portable
@pytest.mark.posix("sends signals")
def test_the_command_is_terminated_when_replikv_is_killed(store):
    """The lock is held until the command has exited, so that a second instance cannot run at the same time."""
    script = 'trap "echo guarded" USR1; trap exit TERM; echo runs; while :; do sleep 0.05; done'
    words = [sys.executable, "-m", "replikv", "lock", "x", "--", "sh", "-c", script]
    with store.watch("locks/x/", kinds=["expire"]) as freed:
        with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as process:
            assert b"runs\n" == process.stdout.readline()
            process.send_signal(signal.SIGUSR1)  # arrives when the command is guarded
            assert b"guarded\n" == process.stdout.readline()
            process.kill()
            assert b"" == process.stdout.read()  # the command, which had the same output, has ended
        next(iter(freed))


# -- the cluster -------------------------------------------------------------------------------------------------------


def test_cluster_commands_match_the_methods_of_the_cluster(cluster, store, asked, tmp_path):
    store["a"] = 1
    assert "a" == json.loads(asked("status", "--json")[1])["leader"]
    code, written = asked("status")
    assert 0 == code
    assert f"1 keys, revision {store.revision}" in written
    assert {"a"} == json.loads(asked("members", "--json")[1]).keys()
    assert (0, "[]\n") == asked("doctor", "--json")
    assert (0, "") == asked("snapshot")
    code, written = asked("backup", str(tmp_path / "backup"), "--json")
    assert (0, 1) == (code, json.loads(written)["keys"])
    assert (tmp_path / "backup").exists()
    assert (0, "") == asked("member", "add", "b", "127.0.0.1:1", "--learner")
    assert "learner" == cluster.status().members["b"].role
    assert "127.0.0.1:1" in asked("members")[1]
    assert (0, "") == asked("member", "remove", "b")
    assert Exit.FAILED == asked("member", "add", "b", "nonsense", "--learner")[0]
    assert Exit.FAILED == asked("member", "remove", "b")[0]


def test_a_failed_backup_says_why(store, tmp_path, capfd):
    """The peer's error message is printed unchanged."""
    assert Exit.FAILED == main(["backup", str(tmp_path)])
    assert f"replikv backup: {tmp_path} is a directory" in capfd.readouterr().err


@pytest.mark.posix("types on a pseudo-terminal")
def test_top_fits_80_columns(store, monkeypatch):
    """It shows the members and the findings of ``doctor`` until the user presses q."""
    ours, theirs = open_keyboard()
    ended = threading.Event()

    def type_q():
        while not ended.wait(0.02):  # what is typed before the first view is dropped
            os.write(ours, b"q")

    typist = threading.Thread(target=type_q)
    with open(theirs, encoding="utf-8") as keyboard:
        monkeypatch.setattr(sys, "stdin", keyboard)
        typist.start()
        written = on_terminal(monkeypatch, "top")
        ended.set()
        typist.join()
    os.close(ours)
    lines = [re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", line) for line in written.split("\r\n")]
    assert max(map(len, lines)) <= 80
    assert "a is the leader, term 1" in "".join(lines)
    assert "no problem" in "".join(lines)


# -- all commands ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", CLIENT_COMMANDS)
def test_the_help_of_every_command_has_examples_or_subcommands(name, asked):
    """Printing the help does not need a peer."""
    code, written = asked(name, "--help")
    assert 0 == code
    assert f"Usage: replikv {name}" in written
    assert "Examples:" in written or "Commands:" in written


def test_a_missing_peer_has_its_own_exit_code(tmp_path, capfd):
    """The message names the data directory."""
    assert Exit.NO_PEER == main(["ls", "--data-dir", str(tmp_path)])
    assert f"no peer is listening at {tmp_path}" in capfd.readouterr().err


def test_data_dir_may_precede_the_command(store, asked, cluster, monkeypatch):
    """A shell alias puts it there."""
    directory = os.environ["REPLIKV_DATA_DIR"]
    monkeypatch.delenv("REPLIKV_DATA_DIR")
    store["a"] = 1
    assert (0, "1\n") == asked("--data-dir", directory, "get", "a")
    assert (0, "1\n") == asked(f"--data-dir={directory}", "get", "a")


def test_unreachable_members_are_marked(capfd):
    """This works even without a leader, when their lag is unknown."""
    members = {name: {"address": "127.0.0.1:1", "role": "voter", "reachable": name == "a"} for name in "ab"}
    found = {"node_id": "a", "leader": None, "commit_index": 1, "applied_index": 1, "progress": {}, "members": members}
    console().print(member_table(found))
    assert [False, False, True] == ["unreachable" in line for line in capfd.readouterr().out.splitlines()]


@pytest.mark.parametrize(
    ("words", "meant"), [(["stauts"], "status"), (["exprot", "file"], "export"), (["GET", "a"], "get")]
)
def test_a_mistyped_command_gets_a_suggestion(words, meant, capsys):
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert Exit.USAGE == ended.value.code
    assert f"did you mean 'replikv {meant}'?" in capsys.readouterr().err


def test_an_unknown_command_or_option_gets_a_suggestion_only_if_one_matches(capsys):
    with pytest.raises(SystemExit):
        main(["auth", "enable"])
    assert "unknown command 'auth'; run 'replikv --help' for a list of commands" in capsys.readouterr().err
    assert Exit.USAGE == main(["get", "a", "--jsno"])
    assert "--json" in capsys.readouterr().err
    assert 0 == main(["help", "get"])
    assert "Usage: replikv get" in capsys.readouterr().out


@pytest.fixture(params=["get a", slow("status"), slow("export")])
def printing_command(request, store, tmp_path):
    """The arguments of a process that writes to standard output."""
    store["a"] = 1
    backup = str(tmp_path / "backup")
    assert 0 == main(["backup", backup])
    return [sys.executable, "-m", "replikv", *request.param.split(), *([backup] if request.param == "export" else [])]


@pytest.mark.linux("writes to /dev/full")
def test_output_to_a_full_disk_is_reported(printing_command):
    with open("/dev/full", "wb") as full:
        found = subprocess.run(printing_command, check=False, stdout=full, stderr=subprocess.PIPE)
    assert (1, b"replikv: No space left on device\n") == (found.returncode, found.stderr)


@pytest.mark.posix("closes standard output with a shell")
def test_output_is_discarded_if_standard_output_is_closed(printing_command):
    found = subprocess.run(["sh", "-c", 'exec "$@" >&-', "sh", *printing_command], check=False, stderr=subprocess.PIPE)
    assert (0, b"") == (found.returncode, found.stderr)


def test_a_missing_dependency_is_reported_with_its_install_command(monkeypatch, capsys):
    """Commands that do not need it still work."""
    for name in [name for name in sys.modules if name.startswith("replikv.cli.client")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "click", None)
    assert 1 == main(["ls"])
    assert "replikv ls: this command needs the package click: pip install 'replikv[cli]'\n" == capsys.readouterr().err
    with pytest.raises(SystemExit, match="0"):
        main(["verify", "--help"])


@pytest.mark.portable
def test_a_closed_pipe_or_an_interrupt_exits_without_a_traceback(store):
    """The exit code corresponds to the signal."""
    for first in range(0, 10_000, 1000):
        store.update({f"key/{number:05}": number for number in range(first, first + 1000)})
    words = [sys.executable, "-m", "replikv"]
    with subprocess.Popen([*words, "ls"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert f"key/00000{os.linesep}".encode() == process.stdout.readline()
        process.stdout.close()
        assert (Exit.CLOSED_PIPE, b"") == (process.wait(30), process.stderr.read())
    with subprocess.Popen([*words, "status"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:  # a table
        process.stdout.close()
        assert (Exit.CLOSED_PIPE, b"") == (process.wait(30), process.stderr.read())
    if WINDOWS:  # Ctrl-C cannot be sent to a single process
        return
    with subprocess.Popen([*words, "watch", "--snapshot"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert b"key/00000" in process.stdout.readline()
        process.send_signal(signal.SIGINT)
        process.stdout.read()
        assert (Exit.INTERRUPTED, b"") == (process.wait(30), process.stderr.read())


def test_the_cli_starts_without_importing_the_library():
    """Commands are often run in loops, and importing trio and the peer would dominate their run time."""
    program = "import sys; from replikv.cli import main; main(['get', '--help']); print(*sys.modules, file=sys.stderr)"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "Usage: replikv get" in ended.stdout
    assert {"trio", "structlog", "cbor2", "replikv.public", "replikv.peer"}.isdisjoint(ended.stderr.split())
