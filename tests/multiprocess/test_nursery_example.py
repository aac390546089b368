"""The manual's example of a peer in a trio nursery works as printed, in three processes."""

import contextlib
import re
import signal
import subprocess
import sys

import pytest
from support.pages import ROOT, environment, files_of

from replikv.demo.ports import HOST, free_ports

PAGE = "docs/choosing-an-api.md"


@contextlib.contextmanager
def peer(directory, name):
    with subprocess.Popen(
        [sys.executable, "-W", "error", "peer.py", name],
        cwd=directory,
        env=environment(directory),
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_three_peers_print_every_greeting_stop_on_a_signal_and_keep_their_data(tmp_path):
    """Only the addresses differ from the page, because its ports may be in use."""
    ports = iter(free_ports(3))
    code = re.sub(r"127\.0\.0\.1:\d+", lambda _: f"{HOST}:{next(ports)}", files_of(PAGE, "trio")["peer.py"])
    (tmp_path / "peer.py").write_text(code, "utf-8")
    printed = re.search(r"\$ python peer.py a\n(.*?)```", (ROOT / PAGE).read_text("utf-8"), re.DOTALL)[1]

    def greetings(process):
        return "".join(sorted(process.stdout.readline() for _ in range(3)))

    with peer(tmp_path, "a") as a, peer(tmp_path, "b") as b, peer(tmp_path, "c") as c:
        assert [printed] * 3 == [greetings(process) for process in (a, b, c)]
        for process, number in ((a, signal.SIGINT), (b, signal.SIGTERM), (c, signal.SIGTERM)):
            process.send_signal(number)
            assert ("stopped\n", 0) == (process.stdout.read(), process.wait())

    with peer(tmp_path, "a") as alone:
        assert printed == greetings(alone)
