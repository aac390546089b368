"""Where ``.replikv`` is, who owns its files, and what keeps it out of distributions."""

import os
import tarfile
from pathlib import Path

import pytest
from support.projects import SMALL, project, python  # noqa: F401

from replikv import MemoryNetwork, MemoryTransport, StorageError
from replikv.blocking import Cluster
from replikv.storage.ownership import write_file

pytestmark = pytest.mark.usefixtures("project")

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

HATCH = '[project]\nname = "shop"\nversion = "1"\n[build-system]\nrequires = []\nbuild-backend = "hatchling.build"\n'


def start_once(**arguments):
    with Cluster.from_env(settings=SMALL, **arguments) as cluster:
        return cluster.store.increment("starts")


@pytest.mark.parametrize("marker", [".git", "pyproject.toml"])
def test_a_project_inside_another_has_its_own_cluster_and_says_so(marker, monkeypatch, caplog):
    Path(".replikv").mkdir()
    Path("inner/scripts").mkdir(parents=True)
    Path("inner", marker).touch()
    monkeypatch.chdir("inner")
    assert 1 == start_once()
    assert 1 == caplog.text.count("data directory of another project ignored")
    monkeypatch.chdir("scripts")
    assert 2 == start_once()
    assert 1 == caplog.text.count("data directory of another project ignored")


@as_root
def test_another_users_directory_in_a_parent_is_not_used(monkeypatch, caplog):
    Path(".replikv").mkdir()
    os.chown(".replikv", 1234, 1234)
    Path("mine").mkdir()
    monkeypatch.chdir("mine")
    start_once()
    assert [] == os.listdir("../.replikv")
    assert "belongs to another user" in caplog.text


@as_root
def test_everything_that_root_creates_belongs_to_the_projects_owner_at_once(tmp_path):
    os.chown(tmp_path, 1234, 1235)
    with Cluster.from_env(settings=SMALL, backup="backups") as cluster, cluster.lock("billing"):
        cluster.store["key"] = 1
        cluster.snapshot()
        cluster.backup("roots.backup")
        owners = {}
        for path in tmp_path.rglob("*"):
            if not path.name.endswith(".tmp"):
                owners[path.name] = path.lstat().st_uid, path.lstat().st_gid
    assert {"control.sock", "local.json", "meta", "lock", "backups"} <= owners.keys()
    assert {"roots.backup": (0, 0)} == {name: owner for name, owner in owners.items() if owner != (1234, 1235)}


@as_root
def test_root_does_not_give_away_the_target_of_a_link(tmp_path):
    Path("theirs").mkdir()
    os.chown("theirs", 1234, 1234)
    Path("existing").touch()
    for name in ("existing", "missing"):
        Path("theirs", name).symlink_to(tmp_path / name)
        write_file(Path("theirs", name), b"")
        assert 0 == Path(name).stat().st_uid


@pytest.mark.parametrize("quoted", ['"{}/state"', "'state'", '"~/state"'])
def test_quotes_around_the_data_directory_are_removed(quoted, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("REPLIKV_DATA_DIR", quoted.format(tmp_path))
    assert (1, 2) == (start_once(), start_once())
    assert ["state"] == os.listdir()


def test_data_in_a_directory_with_quotes_in_its_name_stays_in_use(monkeypatch, caplog):
    """An earlier release took the quotes literally."""
    assert 1 == start_once(data_dir='"state"')
    monkeypatch.setenv("REPLIKV_DATA_DIR", '"state"')
    assert 2 == start_once()
    assert ['"state"'] == os.listdir()
    assert 1 == caplog.text.count("data directory has quotes in its name")


@pytest.mark.slow
@pytest.mark.parametrize("data_dir", ["state", '"state"'])
def test_the_cli_finds_a_quoted_data_directory_too(data_dir):
    with Cluster.from_env(settings=SMALL, data_dir=data_dir) as cluster:
        cluster.store["key"] = 1
        done = python("-m", "replikv", "get", "key", REPLIKV_DATA_DIR='"state"')
    assert (0, "1\n") == (done.returncode, done.stdout)


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs a directory that not even root can write to")
@pytest.mark.parametrize("arguments", [{}, {"workers": False}, {"node_id": "a", "members": {"a": "a:1"}}])
def test_an_unwritable_default_directory_names_the_variable(arguments, monkeypatch):
    monkeypatch.chdir("/proc")
    with pytest.raises(StorageError, match="set REPLIKV_DATA_DIR"):
        start_once(transport=MemoryTransport(MemoryNetwork()), **arguments)


def test_only_a_hatchling_project_gets_a_rule_in_the_gitignore_that_hatchling_reads(monkeypatch):
    Path(".git").mkdir()
    Path(".gitignore").write_bytes(b"# .replikv\r\n/.replikv\r\n.env")
    Path("service").mkdir()
    monkeypatch.chdir("service")
    Path("pyproject.toml").write_text(HATCH.replace("hatchling.build", "flit_core.buildapi"), "utf-8")
    start_once(workers=False)
    assert Path("../.gitignore").read_bytes().endswith(b".env")
    assert b"*\n" == Path(".replikv/.gitignore").read_bytes()
    Path("pyproject.toml").write_text(HATCH, "utf-8")
    start_once(workers=False)
    start_once(workers=False)
    rules = [line for line in Path("../.gitignore").read_text("utf-8").splitlines() if not line.startswith("#")]
    assert (["/.replikv", ".env", ".replikv/"], False) == (rules, Path(".gitignore").exists())


@pytest.mark.slow
def test_a_source_distribution_does_not_contain_the_data():
    pytest.importorskip("hatchling")
    Path("pyproject.toml").write_text(HATCH, "utf-8")
    Path("shop.py").touch()
    start_once()
    assert 0 == python("-m", "hatchling", "build", "-t", "sdist").returncode
    with tarfile.open("dist/shop-1.tar.gz") as archive:
        assert {"shop.py", "pyproject.toml", ".gitignore", "PKG-INFO"} == {Path(n).name for n in archive.getnames()}
