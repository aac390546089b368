"""Files that root creates in a data directory belong to the service's user, even if the directory itself does not."""

import os

import pytest
from support.projects import SMALL
from support.systems import refuse_unix_sockets

from replikv import Settings
from replikv.blocking import Cluster
from replikv.storage.disk import DiskStorage
from replikv.storage.system_calls import user_id

pytestmark = pytest.mark.skipif(user_id() != 0, reason="only root can give files away")

SERVICE = 1234, 1235


def owners(directory):
    paths = [path for path in directory.rglob("*") if path.suffix != ".tmp"]
    return {str(path.relative_to(directory)): (path.lstat().st_uid, path.lstat().st_gid) for path in paths}


@pytest.fixture(params=[(0, 0o2775), (0, 0o1777), (999, 0o2775)], ids=["fsGroup", "tmpfs", "another user's"])
def volume(request, tmp_path):
    """A volume that the service has used, but does not own."""
    with Cluster("a", data_dir=tmp_path, settings=SMALL) as cluster:
        cluster.store["key"] = 1
    for path in tmp_path.rglob("*"):
        os.chown(path, *SERVICE)
    os.chown(tmp_path, request.param[0], SERVICE[1])
    tmp_path.chmod(request.param[1])
    return tmp_path


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("socket_files", [True, False])
def test_files_created_by_a_root_worker_belong_to_the_service_user(volume, socket_files, monkeypatch):
    if not socket_files:
        refuse_unix_sockets(monkeypatch)
    with Cluster.from_env(data_dir=volume, settings=SMALL).connect() as cluster, cluster.lock("billing"):
        found = owners(volume)
    assert {"meta", "control.sock", "workers/local.json"} <= found.keys()
    assert {SERVICE} == {*found.values(), *owners(volume).values()}


def test_files_created_by_a_root_peer_belong_to_the_service_user(volume):
    with Cluster("a", data_dir=volume, settings=Settings(control_socket="admin")) as cluster, cluster.lock("billing"):
        cluster.snapshot()
        assert {SERVICE} == set(owners(volume).values())


def test_files_recreated_by_an_offline_command_belong_to_the_service_user(volume):
    (volume / "lock").unlink()
    (volume / "meta").unlink()
    (volume / "snapshots").rmdir()
    DiskStorage(volume).close()
    assert {SERVICE} == set(owners(volume).values())


@pytest.mark.fast_cases(first=1)
def test_the_owner_of_a_log_in_a_shared_directory_is_not_given_another_clusters_files(volume):
    os.chown(volume, 0, 0)
    before, settings = owners(volume), Settings(control_socket=str(volume / "control.sock"))
    with Cluster("b", data_dir=volume / "other", backup=volume, settings=settings):
        assert {0} == {user for name, (user, _) in owners(volume).items() if name not in before}


def test_a_link_does_not_determine_the_owner(tmp_path):
    for name in ("data", "theirs"):
        (tmp_path / name).mkdir()
    (tmp_path / "data/wal").symlink_to(tmp_path / "theirs")
    for name in ("data/wal", "theirs"):
        os.chown(tmp_path / name, *SERVICE, follow_symlinks=False)
    DiskStorage(tmp_path / "data").close()
    assert 0 == (tmp_path / "data/lock").stat().st_uid
