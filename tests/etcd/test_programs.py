"""Unmodified programs that use etcd's JSON API: curl, tooz, and Debian's Patroni with PostgreSQL."""

import contextlib
import http.client
import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import trustme
from servers import running_peer
from support.polling import wait_until

from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.slow

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_curl_reads_and_writes_with_a_certificate(tmp_path):
    """Uses both HTTP/1.1 and HTTP/2. The certificates are set in the config file of ``replikv run``."""
    authority, ca, own, file = trustme.CA(), tmp_path / "ca.pem", tmp_path / "own.pem", tmp_path / "peer.toml"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(own)
    file.write_text(f"etcd-cert = '{own}'\netcd-client-ca = '{ca}'\n", "utf-8")
    with running_peer("--data-dir", tmp_path / "peer", "--config", file, may_log=True) as (_, address):

        def curl(path, body, *options):
            command = ["curl", "-s", "--noproxy", "*", "--cacert", ca, f"https://{address}/v3/kv/{path}", "-d", body]
            return subprocess.run([*command, *options], stdout=subprocess.PIPE, check=False).stdout

        for version, value in ("--http1.1", "MQ=="), ("--http2", "Mg=="):
            curl("put", json.dumps({"key": "YQ==", "value": value}), version, "--cert", own)
            assert value == json.loads(curl("range", '{"key":"YQ=="}', version, "--cert", own))["kvs"][0]["value"]
            assert b"" == curl("range", '{"key":"YQ=="}', version)


TOOZ = """
import sys
from tooz import coordination

a, b = (coordination.get_coordinator(f"etcd3+http://{sys.argv[1]}", name) for name in (b"a", b"b"))
for member in a, b:
    member.start()
first, second = a.get_lock(b"lock"), b.get_lock(b"lock")
print(first.acquire(), second.acquire(blocking=False), first.release(), second.acquire(), second.release())
a.create_group(b"group").get()
for member in a, b:
    member.join_group(b"group", {"size": 1}).get()
    member.heartbeat()
print(sorted(a.get_members(b"group").get()), a.get_member_capabilities(b"group", b"b").get())
b.leave_group(b"group").get()
print(sorted(a.get_members(b"group").get()))
"""


@pytest.mark.skipif(importlib.util.find_spec("tooz") is None, reason="tooz is not installed")
def test_tooz_locks_and_groups_work(tmp_path):
    """The tooz library connects through etcd3gw."""
    with running_peer("--data-dir", tmp_path) as (_, address):
        lines = subprocess.check_output(
            [sys.executable, "-c", TOOZ, address], text=True, env={**os.environ, "no_proxy": "*"}
        ).splitlines()
    assert ["True False True True True", "[b'a', b'b'] {'size': 1}", "[b'a']"] == lines


class Patroni:
    """One process of Patroni, and its PostgreSQL, which does not run as root."""

    def __init__(self, name, directory, gateway):
        self.api, database = (f"{HOST}:{port}" for port in free_ports(2))
        self.data = directory / name
        configuration = {
            "scope": "shop",
            "name": name,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "etcd3": {"hosts": gateway, "username": "patroni", "password": "secret"},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": str(self.data),
                "bin_dir": str(POSTGRES.parent),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {role: {"username": role, "password": "p"} for role in ("superuser", "replication")},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }
        file = directory / f"{name}.yml"
        file.write_text(json.dumps(configuration), "utf-8")
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            shutil.chown(directory, user)
        self.process = subprocess.Popen(
            [shutil.which("patroni"), file], cwd=directory, user=user, env={"PATH": os.defpath}
        )

    def answers(self, path, body=None):
        """Whether the status is 200."""
        assert self.process.poll() is None
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(self.api)) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body))
            with connection.getresponse() as response:
                return response.status == 200
        return False

    def kill(self):
        """End both at once."""
        self.process.kill()
        self.process.wait()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(abs(int((self.data / "postmaster.pid").read_text("utf-8").split()[0])), signal.SIGQUIT)


@pytest.mark.skipif(not (POSTGRES and shutil.which("patroni")), reason="Patroni or PostgreSQL is not installed")
def test_patroni_elects_a_primary_switches_over_and_fails_over(tmp_path):
    """Patroni authenticates with a password, and runs for longer than the TTL of an unused token."""
    file = tmp_path / "peer.toml"
    file.write_text('etcd-token-ttl-s = 15\nusers.patroni = { password = "secret", write = ["/service/"] }\n', "utf-8")
    with contextlib.ExitStack() as stack:
        _, gateway = stack.enter_context(running_peer("--data-dir", tmp_path / "peer", "--config", file, may_log=True))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        stack.callback((a := Patroni("a", directory, gateway)).kill)
        wait_until(lambda: a.answers("/primary"))
        stack.callback((b := Patroni("b", directory, gateway)).kill)
        wait_until(lambda: b.answers("/replica"))
        wait_until(lambda: b.answers("/primary") or a.answers("/switchover", {"leader": "a", "candidate": "b"}))
        wait_until(lambda: b.answers("/primary") and a.answers("/replica"))
        b.kill()
        wait_until(lambda: a.answers("/primary"))
