"""A state machine in workers that come from ``from_env()``, on asyncio and threads."""

import asyncio
import contextvars
import subprocess
import sys
import threading
import time

import pytest
from support.banks import Bank, FailsAtOnce, accounts

from replikv import EncodingError, StorageError, aio, blocking

request = contextvars.ContextVar("request")


@pytest.fixture(autouse=True)
def data_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "data"))
    return tmp_path / "data"


def slow_total(bank):
    total = 0
    for balance in bank.accounts.values():
        time.sleep(0.0001)  # releases the GIL
        total += balance
    return total


def test_a_query_never_sees_half_of_a_transfer():
    with blocking.Cluster.from_env(machine=Bank()) as cluster:
        cluster.propose(b"ann +100")
        writer = threading.Thread(target=lambda: [cluster.propose(b"ann user%d 1" % number) for number in range(30)])
        writer.start()
        totals = {cluster.query(slow_total)}
        while writer.is_alive():
            totals.add(cluster.query(slow_total, local=True))
        assert {100} == totals
        assert 31 == len(cluster.query(accounts))


def test_exceptions_reach_a_thread():
    with blocking.Cluster.from_env(machine=Bank()) as cluster:
        with pytest.raises(EncodingError) as raised:
            cluster.propose(b"ann -1")
        assert "ValueError('ann has only 0')" == repr(raised.value.__cause__)
        with pytest.raises(KeyError, match="ann"):
            cluster.query(lambda bank: bank.accounts["ann"], timeout_s=30)


def test_exceptions_and_context_variables_reach_an_asyncio_task():
    async def main():
        async with aio.Cluster.from_env(machine=Bank()) as cluster:
            with pytest.raises(EncodingError) as raised:
                await cluster.propose(b"ann -1")
            assert "ValueError('ann has only 0')" == repr(raised.value.__cause__)
            with pytest.raises(KeyError, match="ann"):
                await cluster.query(lambda bank: bank.accounts["ann"])
            request.set("mine")
            assert "mine" == await cluster.query(lambda _: request.get())

    asyncio.run(main())


def test_every_worker_of_a_host_learns_that_its_snapshot_failed(tmp_path):
    with (
        blocking.Cluster.from_env(machine=FailsAtOnce()) as first,
        blocking.Cluster.from_env(machine=FailsAtOnce()) as second,
    ):
        second.propose(b"bad +1")
        for worker in first, second:
            with pytest.raises(StorageError, match=r"snapshot\(\) raised TypeError"):
                worker.snapshot()
            with pytest.raises(TypeError, match="a bad account"):
                worker.backup(tmp_path / "backup")
        assert b"1" == second.propose(b"ann +1")


@pytest.mark.slow
def test_the_cli_reports_a_failing_snapshot(tmp_path):
    with blocking.Cluster.from_env(machine=FailsAtOnce()) as cluster:
        cluster.propose(b"bad +1")
        for words in ["snapshot"], ["backup", str(tmp_path / "backup")], ["doctor"]:
            command = [sys.executable, "-m", "replikv", *words]
            result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
            assert 0 != result.returncode
            assert "the state machine's snapshot() raised TypeError" in " ".join(
                (result.stdout + result.stderr).split()
            )
        assert not (tmp_path / "backup").exists()
