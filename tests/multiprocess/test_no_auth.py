"""Real servers that listen beyond loopback without credentials, each in a network namespace with no route out."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness.serving import (
    ASGI,
    CLUSTER,
    DEADLINE_S,
    GUNICORN,
    LIFESPAN,
    SETTINGS,
    START,
    UVICORN,
    WSGI,
    open_project,
)
from support.polling import wait_until
from support.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.linux("needs network namespaces")]

HOST = {"REPLIKV_NODE": "a", "REPLIKV_MEMBERS": "a=10.0.0.1:7100", "REPLIKV_DATA_DIR": "data"}
RUN = "replikv run --data-dir data --address 10.0.0.1:7100 --listen 0.0.0.0:7100"
NETWORK = "PATH=$PATH:/usr/sbin; ip link set lo up; ip address add 10.0.0.1 dev lo"


@pytest.fixture
def project(tmp_path):
    probe = [shutil.which("unshare"), "-rn", "sh", "-ec", NETWORK]
    if not probe[0] or subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("needs unshare, ip and the permission to create namespaces")
    with open_project(tmp_path) as project:
        project.write()
        yield project


def start(project, script, **variables):
    """Run a shell script on a host whose address is 10.0.0.1."""
    command = ["unshare", "-rn", "sh", "-ec", f"{NETWORK}; {script.format(host='127.0.0.1', port=8000)}"]
    project.write(f"os.execvp('unshare', {command!r})", name="host.py")
    if (server := script.split()[0]) in ("gunicorn", "uvicorn"):
        pytest.importorskip(server)
    return project.start("python host.py", PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables)


@pytest.mark.parametrize(
    ("parts", "command"),
    [
        pytest.param((START, WSGI), f"{GUNICORN} --workers 2", id="gunicorn"),
        long((START, WSGI), f"{GUNICORN} --workers 2 --preload", id="gunicorn with preload"),
        long((LIFESPAN, ASGI), UVICORN, id="uvicorn"),
        long((LIFESPAN, ASGI), f"{UVICORN} --workers 2", id="uvicorn with workers"),
        long((), RUN, id="replikv run"),
    ],
)
def test_a_server_without_credentials_exits_and_says_how_to_make_a_secret(project, parts, command):
    project.write(CLUSTER, SETTINGS, *parts)
    start(project, command, **HOST).wait(DEADLINE_S)
    assert "without a secret or TLS" in project.log
    assert "token_urlsafe(32)" in project.log
    assert not (project.directory / "data").exists()


COMMAND = """
    from shop import cluster

    with cluster.connect():
        cluster.store["settings/discount"] = 15
"""

SERVE = """
    if os.environ.get("SERVER_SOFTWARE"):  # set by gunicorn
        cluster.on_change("settings/discount")(lambda: note("seen", discount=settings.discount))
        cluster.start()
"""


@pytest.mark.slow_cases("config file")
@pytest.mark.parametrize("how", ["config file", "flag", "variable"])
def test_the_opt_out_starts_a_standalone_peer(project, how):
    (project.directory / "peer.toml").write_text("no-auth = true", "utf-8")
    options = {"config file": "--config peer.toml", "flag": "--no-auth", "variable": ""}[how]
    start(project, f"{RUN} {options}", REPLIKV_NO_AUTH=str(how == "variable"))
    wait_until(lambda: "a is running" in project.log)


@pytest.mark.parametrize(("workers", "are_replaced"), [(1, False), long(2, True)])
def test_the_opt_out_reaches_workers_their_replacements_and_commands(project, workers, are_replaced):
    project.write(CLUSTER, SETTINGS, SERVE, WSGI)
    project.write(COMMAND, name="command.py")
    script = f"{GUNICORN} --workers {workers} & until [ -e go ]; do sleep 0.1; done; python command.py; wait"
    start(project, script, REPLIKV_NO_AUTH="true", **HOST)
    first = project.wait_for_notes("seen", workers)
    if are_replaced:
        for pid in first:
            os.kill(pid, signal.SIGTERM)
        project.wait_for_notes("seen", 2 * workers)
    (project.directory / "go").touch()
    project.wait_for_notes("seen", workers, discount=15)
