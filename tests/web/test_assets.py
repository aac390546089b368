"""The dashboard's static files."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from pages import mounted

import replikv

PACKAGE = Path(replikv.__file__).parent


def test_every_file_is_served_and_revalidated(tmp_path):
    with mounted(tmp_path, private=False) as client:
        for file in (PACKAGE / "web/static").iterdir():
            response = client.get(file.name)
            assert file.read_bytes() == response.content
            assert 304 == client.get(file.name, headers={"If-None-Match": f"W/{response.headers['ETag']}"}).status_code
        assert 304 == client.get("page.js", headers={"If-None-Match": "*"}).status_code
        assert 200 == client.get("page.js", headers={"If-None-Match": '"another version"'}).status_code
        assert client.get("page.js").headers == client.head("page.js").headers
        assert client.get("page.js").headers["Content-Type"].startswith("text/javascript")
        assert 404 == client.get("..%2Fassets.py").status_code


@pytest.mark.portable
def test_the_files_are_served_from_a_zipapp(tmp_path):
    program = """if True:
        import replikv.web
        from starlette.testclient import TestClient

        client = TestClient(replikv.web.status_page("data", private=False), base_url="http://localhost")
        print("app.pyz" in replikv.__file__, "<h2>Changes" in client.get("/").text, client.get("/page.js").status_code)
    """
    with zipfile.ZipFile(tmp_path / "app.pyz", "w") as archive:
        archive.writestr("__main__.py", program)
        for file in PACKAGE.rglob("*.*"):
            if "__pycache__" not in file.parts:
                archive.write(file, file.relative_to(PACKAGE.parent))
    assert "True True 200\n" == subprocess.check_output([sys.executable, "app.pyz"], cwd=tmp_path, text=True)
