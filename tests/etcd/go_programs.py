"""Programs in Go, built without a network, from Debian's packages golang-etcd-server-dev and golang-google-grpc-dev."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

__all__ = ["build_go"]

PACKAGES = Path("/usr/share/gocode")


def build_go(source, directory):
    """The program. Skips the test if Go or the packages are not installed."""
    if shutil.which("go") is None or not (PACKAGES / "src/go.etcd.io/etcd/clientv3/naming/resolver").exists():
        pytest.skip("Go, or its package of etcd's client, is not installed")
    text = source.read_text("utf-8").replace("etcd/client/v3", "etcd/clientv3")  # the path in etcd 3.4
    (directory / "main.go").write_text(text, "utf-8")
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": str(PACKAGES), "GOFLAGS": ""}
    subprocess.run(["go", "build", "-o", "program", "main.go"], cwd=directory, env=environment, check=True)
    return directory / "program"
