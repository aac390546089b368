"""etcd's official Go client, run against both a gateway and a real etcd."""

import shutil
import subprocess
from pathlib import Path

import pytest
from go_programs import build_go
from servers import running_etcd, running_peer


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")
def test_clientv3_behaves_the_same_against_the_gateway_and_etcd(tmp_path):
    """Its transactions, locks, elections, caches and watches produce the same output."""
    program = build_go(Path(__file__).with_name("clientv3.go"), tmp_path)
    with running_etcd(tmp_path / "etcd") as etcd, running_peer("--data-dir", tmp_path / "peer") as (_, gateway):
        expected, found = (
            subprocess.run([program, address], stdout=subprocess.PIPE, text=True, timeout=90, check=True).stdout
            for address in (etcd, gateway)
        )
    assert "counted 50 in version 50" in expected
    assert expected == found
