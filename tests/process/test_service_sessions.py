"""Which processes count as a systemd service or as a pod's main process. Real sessions stand in for both."""

import os
import shlex
import shutil
import subprocess
import sys

import pytest
from support.tiers import long

pytestmark = pytest.mark.linux("needs sessions and PID namespaces")

ASK = f"{shlex.quote(sys.executable)} -c 'from replikv.process import sessions as s; print(s.%s())'"
"""A command that prints the result of the function with the given name."""


def answer(*command, **variables):
    names = ("CI", "XDG_CURRENT_DESKTOP", "SYSTEMD_EXEC_PID", "KUBERNETES_SERVICE_HOST")
    environment = {name: value for name, value in os.environ.items() if name not in names} | variables
    done = subprocess.run(command, env=environment, start_new_session=True, capture_output=True, text=True, check=False)
    if done.stderr.startswith("unshare:"):
        pytest.skip(f"cannot create a PID namespace: {done.stderr}")
    assert "" == done.stderr
    return {"True\n": True, "False\n": False}[done.stdout]


@pytest.mark.parametrize(
    ("script", "variables", "expected"),
    [
        pytest.param("exec {}", {}, True, id="main process"),
        pytest.param('sh -c "{}; :"; :', {}, True, id="worker behind a shell"),
        pytest.param("setsid --wait {}; :", {}, False, id="terminal or notebook"),
        pytest.param("{}; :", {"XDG_CURRENT_DESKTOP": "KDE"}, False, id="IDE"),
        pytest.param("{}; :", {"CI": "true"}, False, id="CI job"),
    ],
)
def test_a_service_is_the_session_that_systemd_started(script, variables, expected):
    script = "export SYSTEMD_EXEC_PID=$$; " + script.replace("{}", ASK % "is_systemd_service")
    assert expected == answer("sh", "-c", script, **variables)


def test_a_main_process_with_a_terminal_is_not_a_service():
    """This is a login on the console, or the shell of ``kubectl run -it``."""
    program = """if True:
        import os
        from replikv.process.sessions import is_systemd_service
        os.environ["SYSTEMD_EXEC_PID"] = str(os.getpid())
        assert is_systemd_service()
        os.open(os.ttyname(os.openpty()[1]), os.O_RDWR)  # the first terminal that a session's leader opens
        print(is_systemd_service(), flush=True)
        os._exit(0)
    """
    assert not answer(sys.executable, "-c", program)


@pytest.mark.parametrize(
    ("init", "script", "is_kubernetes", "expected"),
    [
        long("sh", "exec {}", True, True, id="main process"),
        pytest.param("tini", "{}; :", True, True, id="behind tini or a shell"),
        pytest.param("dumb-init", "setsid --wait {}; :", True, True, id="behind dumb-init"),
        long("dumb-init", 'setsid --wait sh -c "setsid --wait {}; :"; :', True, False, id="kernel behind dumb-init"),
        pytest.param("jupyter", "setsid --wait {}; :", True, False, id="kernel or kubectl exec"),
        pytest.param("sh", "exec {}", False, False, id="plain container"),
    ],
)
def test_a_pod_process_is_in_the_session_of_the_containers_command(tmp_path, init, script, is_kubernetes, expected):
    if not shutil.which("unshare"):
        pytest.skip("needs unshare")
    (tmp_path / init).symlink_to(shutil.which("sh"))
    container = ("unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "setsid", tmp_path / init, "-c")
    variables = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"} if is_kubernetes else {}
    assert expected == answer(*container, script.replace("{}", ASK % "is_pod_process"), **variables)
