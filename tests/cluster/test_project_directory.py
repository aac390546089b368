"""Where ``.replikv`` is, who owns its files, and what keeps it out of distributions."""

import os
import tarfile
from pathlib import Path

import pytest
from support.projects import SMALL, project, python  # noqa: F401
from support.systems import WINDOWS

from replikv import MemoryNetwork, MemoryTransport, StorageError
from replikv.blocking import Cluster
from replikv.cluster.state_dir import prepare_state_dir
from replikv.storage.ownership import write_file
from replikv.storage.system_calls import user_id

pytestmark = pytest.mark.usefixtures("project")

as_root = pytest.mark.skipif(user_id() != 0, reason="only root can give files away")
quotes_in_names = pytest.mark.posix("Windows forbids quotes in file names")

HATCH = '[project]\nname = "shop"\nversion = "1"\n[build-system]\nrequires = []\nbuild-backend = "hatchling.build"\n'


def start_once(**arguments):
    with Cluster.from_env(settings=SMALL, **arguments) as cluster:
        return cluster.store.increment("starts")


@pytest.mark.portable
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
def test_root_does_not_change_the_owner_of_a_symlinks_target(tmp_path):
    Path("theirs").mkdir()
    os.chown("theirs", 1234, 1234)
    Path("existing").touch()
    for name in ("existing", "missing"):
        Path("theirs", name).symlink_to(tmp_path / name)
        write_file(Path("theirs", name), b"")
        assert 0 == Path(name).stat().st_uid


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("quoted", ['"{}/state"', "'state'", '"~/state"'])
def test_quotes_around_the_data_directory_are_removed(quoted, tmp_path, monkeypatch):
    monkeypatch.setenv("USERPROFILE" if WINDOWS else "HOME", str(tmp_path))
    monkeypatch.setenv("REPLIKV_DATA_DIR", quoted.format(tmp_path))
    assert (1, 2) == (start_once(), start_once())
    assert ["state"] == os.listdir()


@pytest.mark.portable
@quotes_in_names
def test_data_in_a_directory_with_quotes_in_its_name_stays_in_use(monkeypatch, caplog):
    """An earlier release took the quotes literally."""
    assert 1 == start_once(data_dir='"state"')
    monkeypatch.setenv("REPLIKV_DATA_DIR", '"state"')
    assert 2 == start_once()
    assert ['"state"'] == os.listdir()
    assert 1 == caplog.text.count("data directory has quotes in its name")


@pytest.mark.slow
@pytest.mark.parametrize("data_dir", ["state", pytest.param('"state"', marks=quotes_in_names)])
def test_the_cli_finds_a_quoted_data_directory_too(data_dir):
    with Cluster.from_env(settings=SMALL, data_dir=data_dir) as cluster:
        cluster.store["key"] = 1
        done = python("-m", "replikv", "get", "key", REPLIKV_DATA_DIR='"state"')
    assert (0, "1\n") == (done.returncode, done.stdout)


@pytest.mark.linux("uses /proc as a directory that not even root can write to")
@pytest.mark.parametrize("arguments", [{}, {"workers": False}, {"node_id": "a", "members": {"a": "a:1"}}])
def test_an_unwritable_default_directory_names_the_variable(arguments, monkeypatch):
    monkeypatch.chdir("/proc")
    with pytest.raises(StorageError, match="set REPLIKV_DATA_DIR"):
        start_once(transport=MemoryTransport(MemoryNetwork()), **arguments)


def sdist_warnings(caplog):
    return [text for text in caplog.messages if text.startswith("data directory not excluded from sdist")]


@pytest.mark.portable
def test_a_hatchling_project_is_told_which_gitignore_to_edit_and_none_is_changed(monkeypatch, caplog):
    Path(".git").mkdir()
    ignore = Path(".gitignore").absolute()
    ignore.write_bytes(b".env\n")
    Path("service").mkdir()
    monkeypatch.chdir("service")
    Path("pyproject.toml").write_text(HATCH, "utf-8")
    start_once()
    (warning,) = sdist_warnings(caplog)
    assert f"add the line .replikv/ to {ignore}" in warning.replace("\\\\", "\\")  # logfmt escapes backslashes
    assert (b".env\n", False) == (ignore.read_bytes(), Path(".gitignore").exists())
    assert b"*\n" == Path(".replikv/.gitignore").read_bytes()

    ignore.write_bytes(b".env\n.replikv/\n")
    start_once()
    assert [warning] == sdist_warnings(caplog)


def test_a_missing_gitignore_is_not_created(project, caplog):  # noqa: F811
    Path(".git").mkdir()
    Path("pyproject.toml").write_text(HATCH, "utf-8")
    prepare_state_dir(project / ".replikv/local")
    assert (1, False) == (len(sdist_warnings(caplog)), Path(".gitignore").exists())


@pytest.mark.parametrize(
    "text",
    [HATCH.replace("hatchling.build", "flit_core.buildapi") + "# not hatchling", "", HATCH + "[", "tool = 1\n" + HATCH],
    ids=["flit", "empty", "invalid syntax", "invalid table"],
)
def test_a_project_that_hatchling_does_not_build_gets_no_warning(text, project, caplog):  # noqa: F811
    Path("pyproject.toml").write_text(text, "utf-8")
    prepare_state_dir(project / ".replikv/local")
    assert [] == sdist_warnings(caplog)


SDIST = "[tool.hatch.build.targets.sdist]\n"
LAYOUTS = [  # the data's location, the repository's .gitignore, hatchling's options, and whether the data is packed
    (".replikv", "", "", True),
    (".replikv", "# .replikv\n\n*.py[cod]\n.replikv.bak\n", "", True),
    (".replikv", ".env\r\n.replikv/ \r\n", "", False),
    (".replikv", "/.replikv", "", False),
    (".replikv", ".replikv/*", "", False),
    (".replikv", "**/.replikv/**", "", False),
    (".replikv", ".*\n!.gitignore", "", False),
    (".replikv", "/service/.replikv", "", True),  # hatchling applies the rules to the project's root, unlike Git
    ("shop/.replikv", ".replikv/", "", False),
    ("shop/.replikv", "/shop/", "", False),
    ("shop/.replikv", "/.replikv\n.replikv/*", "", True),
    (".replikv", "", SDIST + 'exclude = [".replikv"]', False),
    (".replikv", "", SDIST + 'exclude = ["docs"]', True),
    (".replikv", "", SDIST + 'only-include = ["shop"]', False),
    (".replikv", "", '[tool.hatch.build]\ninclude = ["/shop", "*.py"]', False),
    (".replikv", "", '[tool.hatch.build.targets.wheel]\npackages = ["shop"]', True),
    ("shop/.replikv", "", SDIST + 'packages = ["shop"]', True),
]


@pytest.fixture
def packed(request, project):  # noqa: F811
    """Create one of the layouts in ``service``, and return whether hatchling is expected to pack the data."""
    state, rules, options, is_packed = request.param
    Path(".git").mkdir()
    Path(".gitignore").write_bytes(rules.encode())
    Path("service/shop").mkdir(parents=True)
    Path("service/pyproject.toml").write_text(HATCH + options, "utf-8")
    prepare_state_dir(project / "service" / state / "local")
    Path("service", state, "local/secret").touch()
    return is_packed


@pytest.mark.parametrize("packed", LAYOUTS, indirect=True)
def test_the_warning_appears_only_if_the_data_would_be_packed(packed, caplog):
    assert packed == any("not excluded from sdist" in record.getMessage() for record in caplog.get_records("setup"))


@pytest.mark.slow
@pytest.mark.slow_cases(every=2)
@pytest.mark.parametrize("packed", LAYOUTS, indirect=True)
def test_hatchling_packs_the_data_in_exactly_the_layouts_that_get_a_warning(packed, monkeypatch):
    pytest.importorskip("hatchling")
    monkeypatch.chdir("service")
    assert 0 == python("-m", "hatchling", "build", "-t", "sdist").returncode
    with tarfile.open("dist/shop-1.tar.gz") as archive:
        assert packed == any(name.endswith("/secret") for name in archive.getnames())
