"""Commands with platform-specific implementations give the same guarantees on every operating system."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from replikv.blocking import Cluster

REPLIKV = [sys.executable, "-m", "replikv"]
TIMEOUT_S = 60

GRANDCHILD = "import socket, sys; socket.create_connection(('127.0.0.1', int(sys.argv[1]))).recv(1)"
CHILD = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {GRANDCHILD!r}, sys.argv[1]])"


def start(*words: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [*REPLIKV, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


@contextlib.contextmanager
def locked_process_tree() -> Iterator[tuple[subprocess.Popen[bytes], socket.socket]]:
    """Yield ``replikv lock``, and a connection that stays open for as long as its command's child runs."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        with start("lock", "deploy", "--", sys.executable, "-c", CHILD, str(listener.getsockname()[1])) as holder:
            try:
                with listener.accept()[0] as connection:
                    connection.settimeout(TIMEOUT_S)
                    yield holder, connection
            finally:
                holder.kill()


def wait_closed(connection: socket.socket) -> None:
    with contextlib.suppress(ConnectionResetError):
        assert b"" == connection.recv(1)


def test_losing_a_lock_stops_the_command_and_its_children(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path))
    with contextlib.ExitStack() as outliving:
        with Cluster("a", data_dir=tmp_path) as cluster:
            cluster.wait_leader()
            holder, connection = outliving.enter_context(locked_process_tree())
        wait_closed(connection)
        assert b"the lock deploy was lost" in holder.communicate(timeout=TIMEOUT_S)[1]
        assert 5 == holder.returncode


@pytest.mark.usefixtures("cluster")
def test_killing_the_holder_stops_the_command_and_its_children() -> None:
    with locked_process_tree() as (holder, connection):
        holder.kill()
        wait_closed(connection)


@pytest.mark.usefixtures("cluster")
def test_lock_exits_with_the_code_of_its_command() -> None:
    with start("lock", "deploy", "--", sys.executable, "-c", "raise SystemExit(42)") as holder:
        assert (b"", b"") == holder.communicate(timeout=TIMEOUT_S)
    assert 42 == holder.returncode


@pytest.mark.usefixtures("cluster")
def test_lock_names_a_command_that_does_not_exist() -> None:
    with start("lock", "deploy", "--", "no-such-program") as holder:
        assert b"cannot run no-such-program: " in holder.communicate(timeout=TIMEOUT_S)[1]
    assert 127 == holder.returncode


def test_a_closed_pipe_is_not_reported_as_an_error(cluster: Cluster) -> None:
    cluster.store.put("large", "x" * 200_000)
    with start("get", "large") as reader:
        reader.stdout.close()
        assert b"" == reader.stderr.read()
    assert 141 == reader.returncode
