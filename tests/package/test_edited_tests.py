"""Which released tests the quick compatibility check considers edited."""

import pytest

from tools.compat.edits import edited_files, unedited_tests

RELEASED = '''
"""A module."""
import pytest
from replikv import Settings, Store
from support.tiers import slow

DEFAULT = 10

def expected():
    return DEFAULT

@pytest.fixture
def store():
    return Store()

def test_default():
    assert expected() == Settings().ttl_s

@pytest.mark.parametrize(("key", "value"), [("a", 1), slow("b", 2), slow("c", 3, id="third")])
async def test_put(store, key, value):
    assert await store.put(key, value)

class TestStore:
    @pytest.mark.usefixtures("store")
    def test_empty(self):
        assert not len(self)
'''
ALL = {"test_default", "test_put", "TestStore"}


def edited(directory, current):
    (directory / "released.py").write_text(RELEASED, "utf-8")
    if current is not None:
        (directory / "current.py").write_text(current, "utf-8")
    return ALL - set(unedited_tests(directory / "released.py", directory / "current.py"))


@pytest.mark.parametrize(
    ("old", "new", "tests"),
    [
        pytest.param("expected() ==", "11 ==", {"test_default"}, id="an assertion"),
        pytest.param("DEFAULT = 10", "DEFAULT = 11", {"test_default"}, id="a constant behind a function"),
        pytest.param("DEFAULT = 10", "DEFAULT = 10\nDEFAULT += 1", ALL, id="another kind of statement"),
        pytest.param("return Store()", "return Store(1)", {"test_put", "TestStore"}, id="a fixture"),
        pytest.param("import Settings,", "import Other as Settings,", {"test_default"}, id="an import"),
        pytest.param('("a", 1), ', "", {"test_put"}, id="a removed case"),
        pytest.param("def test_default", "def test_renamed", {"test_default"}, id="a renamed test"),
        pytest.param("not len(self)", "True", {"TestStore"}, id="a method"),
        pytest.param("def test_default", "@pytest.mark.skip\ndef test_default", {"test_default"}, id="a skip"),
        pytest.param("DEFAULT = 10", "DEFAULT = 10\npytestmark = pytest.mark.skip", ALL, id="a skipped module"),
        pytest.param("class ", "@pytest.fixture(autouse=True)\ndef more(): ...\nclass ", ALL, id="an autouse fixture"),
        pytest.param("class ", "def test_default(): ...\nclass ", {"test_default"}, id="a shadowed test"),
        pytest.param("class ", "from support.time import frozen\nclass ", ALL, id="an import for its effect"),
        pytest.param("class ", "class class ", ALL, id="a syntax error"),
    ],
)
def test_an_edit_selects_the_tests_that_it_can_affect(tmp_path, old, new, tests):
    assert tests == edited(tmp_path, RELEASED.replace(old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param("A module.", "The same module.", id="the module's docstring"),
        pytest.param("    return DEFAULT", '    """In seconds."""\n    return DEFAULT', id="a docstring"),
        pytest.param("DEFAULT = 10", "DEFAULT = (\n    10  # seconds\n)", id="formatting and comments"),
        pytest.param("class ", "from replikv import OTHER\ndef test_new(): assert OTHER\nclass ", id="a new test"),
        pytest.param("def test_default", "@pytest.mark.portable\ndef test_default", id="a slower tier"),
        pytest.param("async def", '@pytest.mark.fast_cases("a-1")\nasync def', id="fewer fast cases"),
        pytest.param('("a", 1)', 'slow("a", 1)', id="a slow case"),
        pytest.param("slow", "long", id="long cases"),
    ],
)
def test_additions_formatting_and_tiers_are_not_edits(tmp_path, old, new):
    assert old in RELEASED
    assert set() == edited(tmp_path, RELEASED.replace(old, new))


def test_every_test_of_a_removed_module_is_selected(tmp_path):
    assert ALL == edited(tmp_path, None)


@pytest.mark.parametrize("directory", ["tests/data", "examples"])
def test_changed_and_removed_files_are_listed(tmp_path, directory):
    trees = {
        "release": {"same": "1", "changed": "1", "removed": "1"},
        "checkout": {"same": "1", "changed": "2", "new": ""},
    }
    for tree, files in trees.items():
        (tmp_path / tree / directory).mkdir(parents=True)
        for name, text in files.items():
            (tmp_path / tree / directory / name).write_text(text, "utf-8")
    assert [f"{directory}/changed", f"{directory}/removed"] == list(
        edited_files(tmp_path / "release", tmp_path / "checkout")
    )
