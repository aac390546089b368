"""Members that are listed by name, on hosts that resolve their own name to a loopback address, as Debian does.

The hosts share a private network namespace with no route out, and each has its own /etc/hosts.
"""

import shutil
import subprocess
import sys

import pytest
from harness.serving import CLUSTER, open_project
from support.polling import wait_until

from replikv.peer.monitoring.loopback import CHECK_INTERVAL_S

pytestmark = [pytest.mark.slow, pytest.mark.linux("uses namespaces")]

WORKER = f"""
    import contextlib
    from replikv.blocking import ClusterClosedError

    def report():
        while True:
            with contextlib.suppress(ClusterClosedError):
                for finding in cluster.doctor():
                    note("finding", node=os.environ["REPLIKV_NODE"], text=finding)
            time.sleep(0.2)

    threading.Thread(target=report, daemon=True).start()
    with cluster:
        cluster.wait_ready()
        time.sleep({CHECK_INTERVAL_S + 0.5})
        note("ready")
        threading.Event().wait()
"""

PORTS = {"a": 7100, "b": 7200}
LAN = {"a": "10.0.0.1", "b": "10.0.0.2"}


@pytest.fixture
def project(tmp_path):
    if not (shutil.which("unshare") and shutil.which("ip")):
        pytest.skip("unshare or ip is not installed")
    probe = [shutil.which("unshare"), "-rnm", "mount", "--bind", "/etc/hosts", "/etc/hosts"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create namespaces")
    with open_project(tmp_path) as project:
        project.write(CLUSTER, WORKER)
        yield project


def start_hosts(project, addresses, *, listen=False):
    """Start two workers on each host. ``addresses`` is what each name resolves to on the other host."""
    script = ["ip link set lo up", *(f"ip address add {address} dev lo" for address in LAN.values())]
    for node, port in PORTS.items():
        entries = addresses | {node: "127.0.1.1"}
        (project.directory / f"hosts-{node}").write_text("".join(f"{ip} {name}\n" for name, ip in entries.items()))
        variables = f"REPLIKV_NODE={node} REPLIKV_DATA_DIR=.replikv/{node}"
        variables += f" REPLIKV_LISTEN=0.0.0.0:{port}" if listen else ""
        script += 2 * [f"""{variables} unshare -m sh -c 'mount --bind hosts-{node} /etc/hosts; "$PYTHON" shop.py' &"""]
    command = ["unshare", "-rn", "sh", "-ec", "\n".join([*script, "wait"])]
    project.write(f"os.execvp('unshare', {command!r})", name="hosts.py")
    members = ",".join(f"{node}={node}:{port}" for node, port in PORTS.items())
    project.start("python hosts.py", PYTHON=sys.executable, REPLIKV_MEMBERS=members, REPLIKV_SECRET="x" * 16)


def loopback_findings(project):
    return {note["node"]: note["text"] for note in project.notes("finding") if "loopback" in note["text"]}


def test_the_log_and_doctor_name_the_loopback_address_and_the_remedy(project):
    start_hosts(project, LAN)
    wait_until(lambda: len(loopback_findings(project)) == len(PORTS))
    for node, finding in loopback_findings(project).items():
        assert "127.0.1.1" in finding
        assert f"REPLIKV_LISTEN=0.0.0.0:{PORTS[node]}" in finding
    wait_until(lambda: project.log.count("listening on loopback only") == len(PORTS))


@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize(
    ("addresses", "listen"),
    [
        pytest.param(LAN, True, id="with the remedy"),
        pytest.param(dict.fromkeys(LAN, "127.0.1.1"), False, id="one host"),
    ],
)
def test_members_that_can_reach_each_other_start_without_a_finding(project, addresses, listen):
    start_hosts(project, addresses, listen=listen)
    project.wait_for_notes("ready", 4)
    assert {} == loopback_findings(project)
    assert "loopback" not in project.log
