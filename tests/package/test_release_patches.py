"""A release's patch may adapt the imports and fixtures of its tests, and nothing else."""

import difflib
import shutil

import pytest
from support.releases import RELEASES, ROOT, check_out

from tools.compat.patches import CHANGED_LINES_MAX, PATCHES, PatchError, apply_patch

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="Git is not installed")

MODULE = "tests/test_old.py"
FILES = {
    "README.md": "from replikv.aio import Cluster\nawait Cluster().store.put(key, len(key))\npytest.fixture()\n",
    MODULE: """\
import pytest
from replikv.aio import Cluster
from replikv.private import Disk

EXPECTED = 1

@pytest.fixture
async def cluster():
    disk = Disk(size=1)
    assert disk.is_empty
    with pytest.raises(KeyError):
        disk.read()
    cluster = Cluster(timeout_s=5)
    await cluster.store.put("key", 1)
    return cluster

def test_value(cluster):
    from replikv.private import decode
    value = decode(cluster)
    assert EXPECTED == value
""",
}


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "tree/tests").mkdir(parents=True)
    for name, text in FILES.items():
        (tmp_path / "tree" / name).write_bytes(text.encode())
    return tmp_path / "tree"


def patch(tree, old, new, name=MODULE):
    before, after = FILES[name].splitlines(keepends=True), FILES[name].replace(old, new).splitlines(keepends=True)
    assert before != after
    path = tree.with_name("release.patch")
    path.write_bytes(
        "".join(["The reason.\n\n", *difflib.unified_diff(before, after, f"a/{name}", f"b/{name}")]).encode()
    )
    return path


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("private import Disk", "moved import Disk"),
        ("private import decode", "moved import decode"),
        ("size=", "bytes="),
        ("@pytest.fixture\n", "@pytest.fixture(scope='function')\n"),
        ("size=1", "size=len('a')"),
    ],
)
def test_private_imports_and_fixtures_may_change(tree, old, new):
    apply_patch(tree, patch(tree, old, new))
    assert FILES[MODULE].replace(old, new) == (tree / MODULE).read_text("utf-8")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("EXPECTED == value", "value", "an assertion"),
        ("assert disk.is_empty", "pass", "an assertion"),
        ("raises(KeyError)", "raises(Exception)", "an assertion"),
        ("    return cluster", "    pytest.skip()", "an assertion"),
        ("value = decode(cluster)", "value = 1", "a test"),
        ("def test_value", "@pytest.mark.xfail\ndef test_value", "a test"),
        ("EXPECTED = 1", "EXPECTED = 2", "neither an import nor a fixture"),
        ("replikv.aio import", "replikv.moved import", "a documented import"),
        ("timeout_s=5", "timeout_s=50", "a documented call"),
        ('put("key", 1)', 'put("key", 1, ttl_s=None)', "a documented call"),
        ("== value\n", "== value\nfrom os import getpid as test_value\n", "redefines test_value"),
        ("EXPECTED = 1\n", "EXPECTED = 1\nfrom errno import ENOENT as EXPECTED\n", "redefines EXPECTED"),
        ("EXPECTED = 1\n", "EXPECTED = 1\nclass Cluster: ...\n", "redefines Cluster"),
        ("    disk = ", "    from builtins import Exception as KeyError\n    disk = ", "redefines KeyError"),
        ("import pytest\n", "import fake as pytest\n", "a documented import: pytest"),
        ("    return cluster", "    return return", "syntax error"),
        pytest.param("import pytest\n", "import pytest\n" * (CHANGED_LINES_MAX + 2), "the limit is", id="too long"),
    ],
)
def test_other_changes_are_refused(tree, old, new, message):
    with pytest.raises(PatchError, match=message):
        apply_patch(tree, patch(tree, old, new))


def test_the_manual_cannot_be_patched(tree):
    with pytest.raises(PatchError, match="not a Python file in tests/"):
        apply_patch(tree, patch(tree, "aio", "moved", "README.md"))


def test_a_patch_cannot_add_a_file(tree):
    path = tree.with_name("release.patch")
    path.write_bytes(b"--- /dev/null\n+++ b/tests/conftest.py\n@@ -0,0 +1 @@\n+import os\n")
    with pytest.raises(PatchError, match="may not add, remove or rename"):
        apply_patch(tree, path)


def test_a_patch_for_different_code_is_refused(tree):
    (tree / MODULE).write_bytes(b"import pytest\n")
    with pytest.raises(PatchError, match="does not apply"):
        apply_patch(tree, patch(tree, "size=", "bytes="))


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(path.name for path in (ROOT / PATCHES).iterdir()))
def test_each_patch_belongs_to_a_release_and_is_accepted(tmp_path, name):
    release = name.removesuffix(".patch")
    assert release in RELEASES
    apply_patch(check_out(release, tmp_path / "released", "tests", "docs", "README.md"), ROOT / PATCHES / name)
