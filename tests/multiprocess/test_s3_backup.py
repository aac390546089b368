"""Continuous backup to a real S3 server, SeaweedFS, from programs that are configured by their environment."""

import contextlib
import gc
import json
import os
import select
import shutil
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from harness import PROGRAMS_DIR
from harness.pods import TIMEOUT_S, deployment_in
from programs.reporting import ANSWER
from support.polling import wait_until

from replikv.demo.ports import HOST, free_ports

pytest.importorskip("s3fs")

import botocore.config
import botocore.session

from replikv.storage.backups import Backup, BackupWriter
from replikv.storage.generations import generations_in
from replikv.storage.locations import BackupLocation
from replikv.storage.remote import BLOCK_BYTES

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("weed") is None, reason="needs weed, the program of SeaweedFS"),
]

SECRET_KEY = "a-secret-used-only-by-this-test"
ONE_VOLUME_PER_BUCKET = {"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}
OFTEN = {"backup_interval_s": 0.2}
ONLY_AT_EXIT = {"backup_interval_s": 3600, "request_timeout_s": 60}  # on a busy host, the first request takes over 10 s
SLOW_START = ("waiting for a leader ", "leader found ", "waiting to join ", "joined ")
"""The log events that a busy host causes."""


def complaints(log: str) -> list[str]:
    return [line for line in log.splitlines() if not line.startswith(SLOW_START)]


class Server:
    """SeaweedFS on loopback. Its S3 gateway is a process of its own, so that it restarts quickly."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self._directory = directory
        self._stack = stack
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        self._ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.endpoint = f"http://localhost:{self._ports['s3.port']}"
        self._gateway: subprocess.Popen[bytes] | None = None
        self._admin = botocore.session.Session().create_client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            aws_access_key_id="admin",
            aws_secret_access_key=SECRET_KEY,
            config=botocore.config.Config(retries={"total_max_attempts": 1}, proxies={}),
        )
        stack.callback(self._admin.close)
        stack.callback(self._remove_sockets)
        self._weed(
            "server",
            "-dir=.",
            f"-ip={HOST}",
            "-master.peers=none",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=100",
            "-volume.minFreeSpace=0",
            "-filer",
            *(f"-{name}={port}" for name, port in self._ports.items() if not name.startswith("s3")),
        )
        wait_until(lambda: self._listens("filer.port.grpc") and self._listens("volume.port"))
        # For its first 15 s, SeaweedFS holds back requests that read an object's content.
        self.start()
        self.create("warm-up")
        self._admin.put_object(Bucket="warm-up", Key="first", Body=b"content")
        self._admin.copy_object(Bucket="warm-up", Key="second", CopySource="warm-up/first")

    def _weed(self, command: str, *options: str) -> subprocess.Popen[bytes]:
        with (self._directory / f"{command}.log").open("ab") as log:
            process = subprocess.Popen(
                ["weed", "-logtostderr", command, f"-ip.bind={HOST}", *options],
                cwd=self._directory,
                env={"PATH": os.environ["PATH"], "HOME": str(self._directory), **ONE_VOLUME_PER_BUCKET},
                stdout=log,
                stderr=log,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _listens(self, name: str) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self._ports[name])) == 0

    def _remove_sockets(self) -> None:
        """SeaweedFS puts them in /tmp, and has no option for most of them."""
        for name, port in self._ports.items():
            part = name.replace(".port", "").replace(".", "-")
            Path(f"/tmp/seaweedfs-{part}-{port}.sock").unlink(missing_ok=True)

    def start(self, access_key: str = "app") -> None:
        """Start the gateway, or restart it. The key may do anything, so a write would create a missing bucket."""
        self.stop()
        identities = [
            {"name": key, "credentials": [{"accessKey": key, "secretKey": SECRET_KEY}], "actions": ["Admin"]}
            for key in ("admin", access_key)
        ]
        (self._directory / "s3.json").write_text(json.dumps({"identities": identities}), "utf-8")
        self._gateway = self._weed(
            "s3",
            "-config=s3.json",
            f"-filer={HOST}:{self._ports['filer.port']}.{self._ports['filer.port.grpc']}",
            f"-port={self._ports['s3.port']}",
            f"-port.grpc={self._ports['s3.port.grpc']}",
            "-port.iceberg=0",
        )
        wait_until(lambda: self._listens("s3.port"))

    def stop(self) -> None:
        if self._gateway is not None:
            self._gateway.kill()
            self._gateway.wait()
            self._gateway = None

    def create(self, bucket: str) -> None:
        self._admin.create_bucket(Bucket=bucket)

    def buckets(self) -> list[str]:
        return [bucket["Name"] for bucket in self._admin.list_buckets()["Buckets"]]

    def files(self, bucket: str) -> dict[str, int]:
        """The size of each object, by its key."""
        return {each["Key"]: each["Size"] for each in self._admin.list_objects_v2(Bucket=bucket).get("Contents", [])}

    def uploads(self, bucket: str) -> list[object]:
        """The multipart uploads that are neither complete nor aborted."""
        return self._admin.list_multipart_uploads(Bucket=bucket).get("Uploads", [])

    def backups(self, bucket: str) -> set[str]:
        return {key for key in self.files(bucket) if key.endswith(".backup")}

    def variables(self, bucket: str) -> dict[str, str]:
        """The environment of a program that backs up to this bucket, and contacts nothing else."""
        return {
            "REPLIKV_BACKUP": f"s3://{bucket}/shop",
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": "app",
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",  # report an outage sooner
            "no_proxy": "localhost",
        }


class Program:
    """Runs ``backed_up.py`` in an empty directory, so that its data can come only from the backup."""

    def __init__(self, directory: Path, variables: dict[str, str], settings: dict[str, float]) -> None:
        directory.mkdir()
        self._stderr = directory / "stderr"
        with self._stderr.open("wb") as stderr:
            self.process = subprocess.Popen(
                [
                    sys.executable,
                    "-W",
                    "error::ResourceWarning",
                    PROGRAMS_DIR / "backed_up.py",
                    json.dumps(settings),
                ],
                cwd=directory,
                env={**os.environ, **variables},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
            )

    def _has_replied(self, timeout_s: float) -> bool:
        return bool(select.select([self.process.stdout], [], [], timeout_s)[0])

    def _reply(self) -> Any:
        assert self._has_replied(TIMEOUT_S)
        line = self.process.stdout.readline()
        assert line, "the program has exited"
        return json.loads(line.decode().removeprefix(ANSWER))["result"]

    def started(self) -> dict[str, str]:
        """Wait for ``start()`` to return, and return the map as of that moment."""
        return self._reply()

    def call(self, *command: object) -> Any:
        os.write(self.process.stdin.fileno(), json.dumps({"command": command}).encode() + b"\n")
        return self._reply()

    def blocked(self, reason: str) -> str:
        """Wait for a log line with this reason, check that ``start()`` has not returned, and return the line."""
        lines = wait_until(lambda: [line for line in self.stderr().splitlines() if reason in line])
        assert "does not start until its backup location works" in lines[0]
        assert not self._has_replied(0)
        return lines[0]

    def exit(self) -> None:
        """Let the program run off its end, without ``close()``."""
        self.process.stdin.close()
        assert b"" == self.process.stdout.read()  # this also waits for a forked child
        assert 0 == self.process.wait(TIMEOUT_S)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stderr(self) -> str:
        return self._stderr.read_text("utf-8")


Run = Callable[..., Program]


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)  # the developer's own account must play no part
        directory = tmp_path_factory.mktemp("seaweedfs")
        for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "FSSPEC_CONFIG_DIR"):
            patch.setenv(name, str(directory / "missing"))
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield Server(directory, stack)


@pytest.fixture
def server(seaweedfs: Server) -> Server:
    seaweedfs.start()
    return seaweedfs


@pytest.fixture
def bucket(server: Server) -> str:
    name = f"backups-{uuid.uuid4().hex}"
    server.create(name)
    return name


@pytest.fixture
def run(server: Server, bucket: str, tmp_path: Path) -> Iterator[Run]:
    """Starts a program with these settings. Afterwards kills them all, and prints their logs for pytest to show."""
    programs: list[Program] = []

    def start(settings: dict[str, float], bucket: str = bucket) -> Program:
        programs.append(Program(tmp_path / str(len(programs)), server.variables(bucket), settings))
        return programs[-1]

    yield start
    for number, program in enumerate(programs):
        with program.process:
            program.kill()
        sys.stdout.write(f"---- program {number}\n{program.stderr()}")


def test_a_change_is_backed_up_within_10_s_and_survives_a_kill(server: Server, bucket: str, run: Run) -> None:
    """With the default settings, the backup begins after about 3 s. The time that the server takes does not count."""
    first = run({})
    assert {} == first.started()
    first.call("put", "discount", "10")
    acknowledged = datetime.now(UTC)
    [key] = wait_until(lambda: server.backups(bucket), retry_on=OSError)
    first.kill()
    [generation] = generations_in([key.removeprefix("shop/")])
    assert generation.created < acknowledged + timedelta(seconds=10)
    assert {"discount": "10"} == run({}).started()


@pytest.mark.parametrize("idle_s", [0, pytest.param(40, marks=pytest.mark.long)])
def test_a_program_that_exits_without_close_backs_up_everything(
    server: Server, bucket: str, run: Run, idle_s: float
) -> None:
    """The backup is written in ``atexit``, after Python has shut down its executors. It needs a multipart upload.

    After a long idle period, pooled connections, cached DNS answers and idle threads have also expired.
    """
    first = run(ONLY_AT_EXIT)
    first.started()
    first.call("fill", 10, BLOCK_BYTES // 9)
    first.call("put", "discount", "10")
    written = first.call("read")
    time.sleep(idle_s)
    first.exit()
    assert [] == complaints(first.stderr())
    assert BLOCK_BYTES < max(server.files(bucket).values())
    assert {"backup", "label", "stopped"} == {key.rpartition(".")[2] for key in server.files(bucket)}

    second = run(ONLY_AT_EXIT)
    assert written == second.started()
    second.exit()
    assert [] == complaints(second.stderr())


def test_a_forked_child_writes_the_last_backup(run: Run) -> None:
    """It takes over the peer of its parent, whose S3 client it has inherited but cannot use."""
    first = run(ONLY_AT_EXIT)
    first.started()
    first.call("daemonize")
    first.call("put", "discount", "10")
    first.exit()
    assert [] == complaints(first.stderr())
    assert {"discount": "10"} == run(ONLY_AT_EXIT).started()


@pytest.mark.linux("uses all of 127.0.0.0/8")
def test_gunicorn_with_preload_exits_cleanly_and_leaves_a_backup(
    server: Server, bucket: str, run: Run, tmp_path: Path
) -> None:
    """With ``--preload``, gunicorn forks its workers from a process that already has an S3 client."""
    pytest.importorskip("gunicorn")
    variables = server.variables(bucket) | {"POD_SETTINGS": json.dumps(ONLY_AT_EXIT)}
    with deployment_in(tmp_path) as deployment:
        [pod] = deployment.start(1, lambda *_: variables, ["--preload", "--workers=2", "--log-level=warning"])
        pod.put("discount", "10")
        deployment.stop(pod)
        assert [] == complaints(pod.log())
    assert {"discount": "10"} == run({}).started()


def test_a_missing_bucket_blocks_the_bootstrap_until_it_is_created(server: Server, run: Run) -> None:
    program = run(OFTEN, "misspelled")
    assert "s3://misspelled/shop" in program.blocked("bucket does not exist")
    assert "misspelled" not in server.buckets()
    server.create("misspelled")
    assert {} == program.started()


def test_an_unusable_server_blocks_the_bootstrap_until_it_works(server: Server, run: Run) -> None:
    """First the server is down, and then it rejects the access key."""
    first = run(ONLY_AT_EXIT)
    first.started()
    first.call("put", "discount", "10")
    first.exit()

    server.stop()
    second = run(OFTEN)
    second.blocked(f'Could not connect to the endpoint URL: "{server.endpoint}')
    server.start(access_key="another")
    second.blocked("PermissionError")
    server.start()
    assert {"discount": "10"} == second.started()
    assert SECRET_KEY not in second.stderr()


def test_an_outage_is_reported_until_backups_work_again(server: Server, bucket: str, run: Run) -> None:
    """Writes continue meanwhile, and are backed up afterwards."""
    program = run(OFTEN)
    program.started()
    server.stop()
    program.call("put", "discount", "10")
    [finding] = wait_until(lambda: program.call("health")[1])
    assert "backups are failing" in finding
    assert f"s3://{bucket}/shop" in finding
    wait_until(lambda: program.call("health")[0] == 1)

    server.start()
    wait_until(lambda: program.call("health") == [0, []] and server.backups(bucket), retry_on=OSError)
    program.kill()
    assert {"discount": "10"} == run(OFTEN).started()


@pytest.mark.parametrize("megabytes", [1, 20])
@pytest.mark.parametrize("ending", ["commit", "abort", "collect"])
def test_an_upload_appears_only_once_it_is_complete(server, bucket, monkeypatch, megabytes, ending):
    """No temporary object is ever created, and the garbage collector does not publish an abandoned upload."""
    for name, value in server.variables(bucket).items():
        monkeypatch.setenv(name, value)
    location, chunks = BackupLocation(f"s3://{bucket}/shop"), [os.urandom(1 << 20) for _ in range(megabytes)]
    writer = BackupWriter(location.files, location.path / "a.backup", Backup("c", "a", datetime.now(UTC), 1, 1, False))
    writer.write(chunks)
    assert {} == server.files(bucket)
    if ending != "collect":
        getattr(writer, ending)()
        assert [] == server.uploads(bucket)
    del writer
    gc.collect()
    assert ["a.backup"] * (ending == "commit") == location.names()
    if ending == "commit":
        with location.read("a.backup") as reader:
            assert chunks == list(reader.chunks())


def test_the_restore_command_rolls_back_to_a_listed_backup_and_allows_a_new_secret(server, bucket, run, monkeypatch):
    def replikv(*args):
        command = [sys.executable, "-m", "replikv", "restore", "--location", f"s3://{bucket}/shop", *args]
        done = subprocess.run(command, env=os.environ | server.variables(bucket), capture_output=True, check=False)
        assert (0, b"") == (done.returncode, done.stderr)
        return done.stdout.decode().splitlines()

    monkeypatch.setenv("REPLIKV_SECRET", "the first cluster's secret")
    for discount in ("10", "20"):
        program = run(ONLY_AT_EXIT)
        program.started()
        program.call("put", "discount", discount)
        program.exit()
    monkeypatch.setenv("REPLIKV_SECRET", "the second cluster's secret")
    program = run(ONLY_AT_EXIT)
    program.blocked("--allow-new-secret")
    replikv(replikv()[0], "--allow-new-secret")
    assert {"discount": "10"} == program.started()


def test_old_generations_are_pruned(server: Server, bucket: str, run: Run) -> None:
    program = run(OFTEN | {"backups_kept": 2, "backup_history_bytes_max": 1})
    program.started()
    seen: set[str] = set()
    for number in range(5):
        program.call("put", "discount", str(number))
        seen |= wait_until(lambda seen=seen: server.backups(bucket) - seen, retry_on=OSError)
    program.exit()
    kept = server.backups(bucket)
    assert len(kept) in (2, 3)  # if the hour has just changed, the last backup of the previous one stays, too
    assert max(seen) <= max(kept)
