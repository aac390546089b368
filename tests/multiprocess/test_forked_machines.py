"""A forked worker serves the state machine that it inherited, until it has a newer state."""

import pytest
from harness.serving import DEADLINE_S, GUNICORN, START, open_project
from support.polling import wait_until

pytestmark = pytest.mark.posix("forks")


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


MACHINE = """
    from replikv.blocking import Cluster, Settings, StateMachine

    class Total(StateMachine):
        version = 2

        def __init__(self):
            self.total, self.active, self.restored = 0, 1, []

        def activate(self, version):
            self.active = version

        def apply(self, position, command):
            self.total += int(command) - 1
            halfway(self)
            self.total += 1
            return b"%d" % self.total

        def snapshot(self):
            return iter([b"%d" % self.total])

        def restore(self, chunks):
            self.total = int(b"".join(chunks))
            self.restored.append([self.active, self.total])

    def halfway(copy):
        pass

    machine, settings = Total(), Settings(wal_segment_bytes=1 << 16)
    cluster = Cluster.from_env(machine=machine, data_dir="data", settings=settings, **globals().get("options", {}))
"""

CHILD_OUTLIVES_CLUSTER = """
    cluster.start()
    cluster.propose(b"5")
    machine.restored.clear()
    reader, writer = os.pipe()
    if child := os.fork():
        cluster.close()
        os.write(writer, b".")
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    os.read(reader, 1)
    cluster.start()
    note("result", total=int(cluster.propose(b"1")), active=machine.active, restored=machine.restored)
    cluster.close()
"""


def result_of(project, *parts):
    project.write(*parts)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)
    [note] = project.notes("result")
    return {name: value for name, value in note.items() if name not in ("kind", "pid")}


def test_a_child_never_returns_to_the_initial_state(project):
    result = result_of(project, MACHINE, CHILD_OUTLIVES_CLUSTER)
    assert {"total": 6, "active": 2, "restored": [[2, 5]]} == result


@pytest.mark.slow
def test_a_child_without_workers_replays_the_log_from_the_initial_state(project):
    result = result_of(project, "options = {'workers': False}", MACHINE, CHILD_OUTLIVES_CLUSTER)
    assert {"total": 6, "active": 2, "restored": [[1, 0]]} == result


SNAPSHOTS_FAIL = """
    good = Total.snapshot
    Total.snapshot = lambda self: good(self) if self.total < 7 else 1 / 0
    cluster.start()
    cluster.propose(b"5")
    cluster.snapshot()
    cluster.propose(b"2")
    for is_killed in True, False:
        if child := os.fork():
            os.waitpid(child, 0)
            continue
        total = int(cluster.propose(b"1"))
        if is_killed:
            os.kill(os.getpid(), 9)
        note("result", total=total)
        sys.exit()
"""


@pytest.mark.slow
def test_forked_workers_replay_the_log_while_snapshots_fail(project):
    assert 9 == result_of(project, MACHINE, SNAPSHOTS_FAIL)["total"]


FORK_DURING_APPLY = """
    applying, forking = threading.Event(), threading.Event()

    lock = threading.Lock()

    def halfway(copy):
        if (copy is machine) == (paused == "worker"):
            with lock:
                applying.set()
                forking.wait()

    os.register_at_fork(before=forking.set)
    sys.setswitchinterval(10)  # so that the peer's thread continues only if the fork waits
    cluster.start()
    proposer = threading.Thread(target=cluster.propose, args=(b"5",))
    proposer.start()
    applying.wait()
    if not (child := os.fork()):
        note("result", is_whole=machine.total in (0, 5), is_locked=lock.locked())
        os._exit(0)
    os.waitpid(child, 0)
    proposer.join()
    cluster.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("paused", ["worker", "host"])
def test_a_fork_waits_for_the_command_that_is_being_applied(project, paused):
    result = result_of(project, f"paused = {paused!r}", MACHINE, FORK_DURING_APPLY)
    assert {"is_whole": True, "is_locked": False} == result


VIEW = """
    def app(environ, start_response):
        start_response("200 OK", [])
        return [json.dumps({"total": machine.total}).encode()]
"""


@pytest.mark.slow
def test_a_preloaded_worker_that_only_reads_its_machine_sees_later_commands(project):
    project.write(MACHINE, START, VIEW)
    project.start(f"{GUNICORN} --preload")
    assert {"total": 0} == project.get()
    project.write(MACHINE, "with cluster.connect(): cluster.propose(b'5')", name="command.py")
    assert 0 == project.start("python command.py").wait(DEADLINE_S)
    wait_until(lambda: project.get() == {"total": 5})


UNUSED_IN_CHILD = """
    cluster.start()
    if not (child := os.fork()):
        for thread in set(threading.enumerate()) - {threading.current_thread()}:
            if thread.name == "replikv start":
                thread.join()
        note("result", threads=threading.active_count())
        os._exit(0)
    os.waitpid(child, 0)
    cluster.close()
"""


@pytest.mark.slow
def test_a_child_that_is_not_a_servers_worker_does_not_start_a_peer_for_its_machine(project):
    assert {"threads": 1} == result_of(project, MACHINE, UNUSED_IN_CHILD)
