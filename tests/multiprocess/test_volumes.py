"""The CLI on different file systems: where a backup is written, and when a disk counts as full."""

import json
import os

import pytest
from harness import PROGRAMS_DIR
from harness.containers import run_container  # noqa: F401

from replikv.storage.volumes import may_be_ephemeral

# ruff: noqa: F811  # the fixture is imported

pytestmark = pytest.mark.linux("uses namespaces")

APP = ("python", str(PROGRAMS_DIR / "contained.py"))


@pytest.fixture
def containers(run_container, tmp_path):
    """A peer and a one-off container. Both have the directory ``backups``, where the peer has mounted ``kept``."""
    for name in ("backups", "kept", "own"):
        (tmp_path / name).mkdir()
    peer, one_off = run_container(*APP).wait_for("started"), run_container("cat")
    peer.exec("mount --bind kept backups")
    return peer, one_off


def require_disk(container):
    if container.exec("stat -f -c %T .") == "tmpfs\n":
        pytest.skip("needs a temporary directory on a disk")


def writers(container, file):
    return json.loads(container.exec(f"replikv backup {file} --json"))["written_by"]


@pytest.mark.portable
def test_a_backup_outlives_a_container_without_the_volume(containers, tmp_path):
    peer, one_off = containers
    one_off.exec("mount -t tmpfs none backups")
    first, second = one_off.exec("replikv backup backups/x").splitlines()
    assert f"wrote {tmp_path}/backups/x in the peer's file system" in first
    assert f"wrote {tmp_path}/backups/x in this command's file system" in second
    one_off.exec("replikv restore backups/x --check")
    one_off.kill()
    peer.exec("replikv restore kept/x --check")


@pytest.mark.slow
def test_the_peer_writes_no_copy_of_a_backup_on_a_volume_or_in_a_private_directory(containers, tmp_path):
    _, one_off = containers
    require_disk(one_off)
    one_off.exec("mount --bind own backups && mkdir /var/lib/private")
    assert "" == one_off.exec("replikv backup backups/x")
    [line] = one_off.exec("replikv backup /var/lib/private/x && test -s /var/lib/private/x").splitlines()
    assert "may not outlive the container" in line
    assert (["x"], []) == (os.listdir(tmp_path / "own"), os.listdir(tmp_path / "kept"))

    one_off.exec("mount -o remount,bind,ro backups")
    assert ["peer"] == writers(one_off, "backups/y")
    assert ["y"] == os.listdir(tmp_path / "kept")


@pytest.mark.slow
def test_a_backup_fails_if_it_does_not_reach_the_peers_volume(containers):
    peer, one_off = containers
    require_disk(peer)
    peer.exec("mkdir backups/x")
    one_off.exec("mount -t tmpfs none backups")
    assert "no backup was written in the peer's" in one_off.exec("replikv backup backups/x", status=1)
    one_off.exec("test -s backups/x")


@pytest.mark.slow
def test_one_side_is_enough_if_the_other_is_a_full_tmpfs(containers):
    peer, one_off = containers
    fill = "mount -t tmpfs -o nr_inodes=1 none backups"
    one_off.exec(fill)
    assert "warning: no backup was written in this command's" in one_off.exec("replikv backup backups/x")
    peer.exec(f"test -s backups/x && {fill}")
    assert 2 == one_off.exec("replikv backup backups/x", status=1).count("No space left")
    one_off.exec("mount -t tmpfs none backups")
    assert "warning: no backup was written in the peer's" in one_off.exec("replikv backup backups/x")
    one_off.exec("test -s backups/x")


def test_the_root_file_system_is_ephemeral_unless_systemd_booted_it_from_a_disk(run_container):
    container = run_container("cat")
    ask = """python -c 'from replikv.storage.volumes import *; print(may_be_ephemeral("/"))'"""
    assert "True\n" == container.exec(f"mount -t tmpfs none /run && {ask}")
    is_image = container.exec("stat -f -c %T /") in ("overlayfs\n", "tmpfs\n")
    assert f"{is_image}\n" == container.exec(f"mkdir -p /run/systemd/system && {ask}")


def test_a_directory_that_cannot_be_inspected_may_be_ephemeral(tmp_path):
    assert may_be_ephemeral(tmp_path / "missing")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disk", "advice"),
    [
        ("tmpfs -o nr_inodes=1", "has no inodes left"),
        ("tmpfs -o size=4k", "is full"),
        ("tmpfs -o nr_inodes=0,size=0", "; start it"),
        ("ramfs", "; start it"),
    ],
)
def test_a_missing_socket_is_blamed_on_the_disk_only_if_it_is_full(run_container, disk, advice):
    command = f"mount -t {disk} none /var/lib && replikv doctor --data-dir /var/lib"
    assert advice in run_container("cat").exec(command, status=6)


@pytest.mark.slow
def test_a_peer_on_a_file_system_without_a_size_reports_no_lack_of_space(run_container):
    peer = run_container("sh", "-c", 'mount -t ramfs none /var/lib/shop && exec "$@"', "sh", *APP).wait_for("started")
    assert "full" not in peer.exec("replikv status && { replikv doctor || true; }")
