"""Real processes of the current package and of the previous release share a backup location."""

import subprocess
import sys

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from harness.serving import separate_hosts
from support.polling import wait_until
from support.releases import LATEST, source_of

import replikv
from replikv.offline.locations import list_backups, restore_to_location
from replikv.offline.restore import read_backup

pytestmark = pytest.mark.slow


@pytest.fixture
def location(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
def released():
    return source_of(LATEST)


@pytest.fixture
def start(tmp_path, location):
    """Starts ``backed_up.py`` from a source tree, by default in an empty directory."""
    processes = []

    def start(source, directory=None, **variables):
        cwd = tmp_path / (directory or str(len(processes)))
        cwd.mkdir(exist_ok=True)
        settings = {"backup_interval_s": 0.2, "cluster_name": "shop"}
        variables = {"REPLIKV_DATA_DIR": "data", **variables, "REPLIKV_BACKUP": str(location)}
        processes.append(ReleaseProcess("backed_up.py", source, cwd=cwd, variables=variables, **settings))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()


def initial_map(process):
    return process.greeting()["result"]


def call(process, *command):
    return process.request(command=command)["result"]


def newest(location):
    """The keys in the newest backup. There is none at first, and it can be deleted before it is opened."""
    try:
        return read_backup(location / list_backups(location)[-1])[1].keyspace
    except IndexError, replikv.StorageError:
        return ()


def test_each_release_restores_what_the_other_wrote(start, released, location):
    expected = {}
    for number, source in enumerate((released, CURRENT, released, CURRENT)):
        process = start(source)
        assert expected == initial_map(process)
        expected[f"key{number}"] = "value"
        call(process, "put", f"key{number}", "value")
        process.stop()
    restore_to_location(list_backups(location)[0], location)
    assert {"key0": "value"} == initial_map(start(released))


def test_backups_continue_throughout_a_rolling_upgrade(start, released, location):
    hosts = separate_hosts("abc")
    processes = {node: start(released, node, **hosts[node]) for node in hosts}
    assert [{}] * 3 == [initial_map(process) for process in processes.values()]
    for node in hosts:
        processes[node].stop()
        processes[node] = start(CURRENT, node, **hosts[node])
        call(processes[node], "put", node, "upgraded")
        wait_until(lambda node=node: node in newest(location))
        assert [[0, []]] * 3 == [call(process, "health") for process in processes.values()]
    for process in processes.values():
        process.kill()
    assert dict.fromkeys("abc", "upgraded") == initial_map(start(CURRENT, REPLIKV_SECRET=hosts["a"]["REPLIKV_SECRET"]))


CLOSES_AT_EXIT = """
import sys, weakref
import fsspec
from fsspec.implementations.local import LocalFileSystem
from replikv import Settings
from replikv.blocking import Cluster

class Sessions(LocalFileSystem):
    def __init__(self, **options):
        super().__init__(**options)
        self.finalizer = weakref.finalize(self, int)

    @classmethod
    def _strip_protocol(cls, path):
        return path.removeprefix("sessions://")

    def ls(self, *args, **options):
        assert self.finalizer.alive, "Session is closed"
        return super().ls(*args, **options)

fsspec.register_implementation("sessions", Sessions)
cluster = Cluster("a", backup=f"sessions://{sys.argv[1]}", settings=Settings(backup_interval_s=3600))
cluster.start()
cluster.store["discount"] = 15
"""


def test_the_final_backup_precedes_the_finalizers_of_the_client_library(location):
    """Like gcsfs, this file system closes its session in a finalizer, which Python also runs at exit."""
    pytest.importorskip("fsspec")
    subprocess.run([sys.executable, "-c", CLOSES_AT_EXIT, location], check=True)
    assert "discount" in newest(location)
