"""``from_env()`` refuses to start a cluster that a missing or blank variable would leave empty or separate.

A test run is never refused, so these tests call the check directly, or start processes that are not part of the run.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from support.mixed_releases import release
from support.projects import SMALL, project  # noqa: F401
from support.releases import LATEST
from support.tiers import long

from replikv import Cluster, ConfigurationError, blocking
from replikv.cluster.safeguards import check_start

pytestmark = pytest.mark.usefixtures("project")

HOSTS = {"NODE": "a", "MEMBERS": "a=10.0.0.1:7100,b=10.0.0.2:7100"}
PODS = {"ADDRESS": "10.0.0.1:7100", "JOIN": "shop:7100", "EXPECT": "3"}

SCRIPT = "from replikv.blocking import Cluster\nwith Cluster.from_env() as c: print(c.store.increment('n'))"


@pytest.fixture
def check(monkeypatch):
    """Return a function that checks a cluster with the given variables. It opens no socket."""

    def check(variables, *, is_used=False, **arguments):
        for name, value in variables.items():
            monkeypatch.setenv(f"REPLIKV_{name}", value)
        runner = Cluster.from_env(**arguments)._runner
        if is_used:
            (runner.data_dir / "wal").mkdir(parents=True)
        with capture_logs() as logs:
            check_start(runner.config, runner.data_dir)
        return runner.config, [line["reason"] for line in logs]

    return check


REFUSED = [
    (HOSTS, "10.0.0.1:7100.*set REPLIKV_DATA_DIR"),
    ({"ADDRESS": "web1:7100"}, "web1:7100.*set REPLIKV_DATA_DIR"),
    (PODS | {"EPHEMERAL": "false"}, "set REPLIKV_DATA_DIR"),
    (PODS, "set REPLIKV_BACKUP .* REPLIKV_WITHOUT_BACKUP=true"),
    (PODS | {"DATA_DIR": "data", "EPHEMERAL": "true", "BACKUP": " "}, "set REPLIKV_BACKUP"),
    ({"MEMBERS": " ", "DATA_DIR": "data"}, "REPLIKV_MEMBERS is set but blank"),
    ({"MEMBERS": " ", "ADDRESS": "10.0.0.1:7100", "DATA_DIR": "data"}, "REPLIKV_MEMBERS is set but blank"),
    ({"JOIN": ",,"}, "REPLIKV_JOIN is set but blank"),
    ({"ADDRESS": " "}, "REPLIKV_ADDRESS is set but blank"),
    ({"DATA_DIR": " ", "BACKUP": "backups", "SINGLE_HOST": "true"}, "REPLIKV_DATA_DIR is set but blank"),
]


@pytest.mark.parametrize(("variables", "message"), REFUSED)
def test_a_refusal_names_the_variable_and_creates_nothing(check, variables, message):
    with pytest.raises(ConfigurationError, match=message):
        check(variables)
    assert [] == os.listdir()


@pytest.mark.parametrize(("variables", "message"), REFUSED)
def test_existing_data_opens_and_only_a_blank_variable_is_logged(check, variables, message):
    _, warnings = check(variables, is_used=True)
    assert [True] * ("blank" in message) == [warning.startswith(message) for warning in warnings]


@pytest.mark.parametrize(
    ("variables", "arguments"),
    [
        ({}, {}),
        ({"NODE": "a", "MEMBERS": "a=127.0.0.2:7100,b=localhost:7200,c=[::1]:7300"}, {}),
        (HOSTS | {"DATA_DIR": "data"}, {}),
        (HOSTS, {"data_dir": "data"}),
        (HOSTS | {"BACKUP": "backups"}, {}),
        (HOSTS | {"EPHEMERAL": "true"}, {}),
        (HOSTS | {"DATA_DIR": "data", "JOIN": " ", "ADDRESS": " "}, {}),
        ({"ADDRESS": "10.0.0.4:7100", "JOIN": "10.0.0.1:7100", "MEMBERS": " "}, {}),
        (PODS | {"BACKUP": "backups"}, {}),
        (PODS | {"WITHOUT_BACKUP": "true"}, {}),
        (PODS, {"backup": False}),
        (PODS | {"DATA_DIR": "data"}, {}),
        ({"MEMBERS": " ", "SINGLE_HOST": "true"}, {}),
        ({"DATA_DIR": " "}, {"data_dir": "data"}),
    ],
)
def test_a_deliberate_configuration_starts_without_a_warning(check, variables, arguments):
    assert [] == check(variables, **arguments)[1]


def test_only_the_argument_turns_a_backup_location_off(check):
    variables = {"BACKUP": "backups", "WITHOUT_BACKUP": "true"}
    assert Path("backups").absolute() == check(variables)[0].backup.path
    assert check(variables, backup=False)[0].backup is None


def test_false_is_a_backup_location_only_if_it_holds_backups(check):
    with pytest.raises(ConfigurationError, match=r"REPLIKV_BACKUP: .* set REPLIKV_WITHOUT_BACKUP=true"):
        check({"BACKUP": "false"})
    Path("false/backup").mkdir(parents=True)
    assert "false" == check({})[0].backup.path.name


@pytest.mark.parametrize("name", ["SINGLE_HOST", "WITHOUT_BACKUP"])
def test_an_unclear_confirmation_is_an_error(check, name):
    with pytest.raises(ConfigurationError, match=f"REPLIKV_{name}: 'maybe' is neither true nor false"):
        check({name: "maybe"})


def test_a_test_run_is_never_refused(monkeypatch):
    monkeypatch.setenv("REPLIKV_MEMBERS", " ")
    with blocking.Cluster.from_env(settings=SMALL) as cluster:
        assert 1 == cluster.store.increment("n")


@pytest.mark.slow
def test_the_previous_release_ignores_the_confirmations(monkeypatch):
    monkeypatch.setenv("REPLIKV_SINGLE_HOST", "true")
    monkeypatch.setenv("REPLIKV_WITHOUT_BACKUP", "true")
    assert release(LATEST).Cluster.from_env()._runner.config.backup is None


def run(where, *arguments, **variables):
    """Run Python in a terminal, as a systemd service or as a pod's main process, and return all of its output."""
    command = shlex.join([sys.executable, *arguments])
    words = ["sh", "-c", f"export SYSTEMD_EXEC_PID=$$; {command}" if where == "service" else command]
    if where == "pod":
        if not shutil.which("unshare"):
            pytest.skip("needs unshare")
        words = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "setsid", *words]
    own = {"PATH": os.environ["PATH"], "KUBERNETES_SERVICE_HOST": "127.0.0.1", "SYSTEMD_EXEC_PID": str(os.getpid())}
    own |= {f"REPLIKV_{name}": value for name, value in variables.items()}
    done = subprocess.run(
        words, env=own, start_new_session=True, capture_output=True, text=True, timeout=120, check=False
    )
    if done.stderr.startswith("unshare:"):
        pytest.skip(f"cannot create a PID namespace: {done.stderr}")
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.linux("imitates systemd and Kubernetes")
@pytest.mark.parametrize(
    ("where", "message", "remedy"),
    [
        ("pod", "REPLIKV_SINGLE_HOST=true", {"SINGLE_HOST": "true"}),
        long("service", "systemd service", {"DATA_DIR": "data"}),
    ],
)
def test_a_deployed_process_is_refused_until_it_follows_the_advice(where, message, remedy):
    assert message in run(where, "-c", SCRIPT)
    assert [] == os.listdir()
    assert "1\n" == run(where, "-c", SCRIPT, **remedy)


@pytest.mark.slow
@pytest.mark.linux("imitates systemd and Kubernetes")
@pytest.mark.parametrize(("where", "expected"), [("pod", "REPLIKV_SINGLE_HOST=true"), long("service", "2\n")])
def test_a_service_opens_the_directory_of_a_terminal_but_a_pod_does_not(where, expected):
    """In a pod, the directory may have been copied into the image."""
    assert "1\n" == run("terminal", "-c", SCRIPT)
    assert expected in run(where, "-c", SCRIPT)


@pytest.mark.slow
@pytest.mark.linux("imitates Kubernetes")
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["-c", "import shop; print('imported')"], "imported\n"),
        long(["-m", "unittest", "shop"], "\nOK\n"),
        long(["-m", "replikv", "check", "shop", "--file", "live.json", "--prefix", "settings/"], "no problems"),
    ],
)
def test_imports_tests_and_checks_are_not_refused_as_a_pods_main_process(arguments, expected):
    Path("shop.py").write_text(
        "import dataclasses, unittest\n"
        "from replikv.blocking import Cluster\n"
        "cluster = Cluster.from_env()\n"
        "cluster.bind('settings/', dataclasses.make_dataclass('Shop', [('discount', int, 0)])())\n"
        "if 'check' in __import__('sys').argv: cluster.start()\n"
        "class Test(unittest.TestCase):\n"
        "    def test(self):\n"
        "        with cluster: cluster.store['n'] = 1\n",
        "utf-8",
    )
    Path("live.json").write_text('{"discount": 5}', "utf-8")
    output = run("pod", *arguments, MEMBERS="")
    assert expected in output
    assert "REPLIKV_" not in output
