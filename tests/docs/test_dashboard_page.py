"""The Django URL configuration in docs/dashboard.md works in the example project."""

import shutil
from pathlib import Path

import pytest
from support.pages import ROOT, blocks_of
from support.projects import project, python  # noqa: F401


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_django_urls_pass_the_example_projects_dashboard_tests():
    pytest.importorskip("django")
    ignored = shutil.ignore_patterns(".*", "*.sqlite3", "__pycache__")
    shutil.copytree(ROOT / "examples" / "django_shop", ".", ignore=ignored, dirs_exist_ok=True)
    (urls,) = [block for block in blocks_of("docs/dashboard.md") if block.kind == "file"]
    Path("config/urls.py").write_text(urls.code, "utf-8")
    done = python("manage.py", "test", "shop.tests.DashboardTests")
    assert 0 == done.returncode, done.stderr
