"""A framework command that has a newer state machine gives a restarting server time to come back."""

import pytest
from harness.serving import DEADLINE_S, SERVICE, START, open_project, stop
from support.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.posix("stops servers with signals")]

APPLICATION = """
    import flask
    from replikv.blocking import Cluster, StateMachine
    from replikv.cluster.workers.slots import UPGRADE_S

    class Empty(StateMachine):
        version = int(os.environ["VERSION"])

        def apply(self, position, command):
            return b""

        def snapshot(self):
            return iter([])

        def restore(self, chunks):
            pass

    cluster, app = Cluster.from_env(machine=Empty()), flask.Flask("shop")

    @app.cli.command()
    def report():
        cluster.store.barrier()
        time.sleep(4 * UPGRADE_S)
        note("report", version=cluster.machine_version)
"""


@pytest.mark.parametrize("start", [START, long("")], ids=["at import", "on first use"])
def test_a_flask_command_does_not_remove_the_servers_workers_for_an_upgrade(tmp_path, start):
    with open_project(tmp_path) as project:
        project.write(APPLICATION, start)
        project.write("from shop import cluster", SERVICE, name="service.py")
        workers = [project.start("python service.py", VERSION="1") for _ in range(2)]
        project.wait_for_notes("started", 2)
        for worker in workers:
            stop(worker)
        assert 0 == project.start("flask --app shop report", VERSION="2").wait(DEADLINE_S)
        assert [1] == [note["version"] for note in project.notes("report")]
