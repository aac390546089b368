"""Servers in processes of their own: a peer with a gateway, and etcd itself."""

import contextlib
import signal
import subprocess
import sys
import time

from etcdctl import etcdctl
from json_client import JsonClient
from support.polling import wait_until
from support.systems import TERMINATED

from benchmarks.go_client import running_cluster
from replikv.demo.ports import HOST, free_ports

__all__ = ["running_etcd", "running_members", "running_peer", "wait_until"]


@contextlib.contextmanager
def running_peer(*arguments, may_log=False):
    """``replikv run``: the node id and the gateway's address. SIGTERM ends the process without an error."""
    command = [sys.executable, "-m", "replikv", "run", f"--etcd={HOST}:0", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            words = process.stdout.readline().split()
            yield words[0], words[-1]
        finally:
            process.send_signal(signal.SIGTERM)
            output = process.communicate()
        assert (TERMINATED, "") == (process.returncode, output[0]), (process.returncode, output)
        assert "Traceback" not in output[1] if may_log else not output[1], output


@contextlib.contextmanager
def running_etcd(directory):
    """The address of a single server."""
    clients, peers = (f"http://{HOST}:{port}" for port in free_ports(2))
    arguments = {
        "data-dir": directory,
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": f"default={peers}",
        "log-level": "error",
    }
    with subprocess.Popen(["etcd", *(f"--{name}={value}" for name, value in arguments.items())]) as process:
        address = clients.removeprefix("http://")
        try:
            while "healthy" not in str(etcdctl(address, "endpoint health", 1)):
                time.sleep(0.1)
            yield address
        finally:
            process.terminate()


@contextlib.contextmanager
def running_members(system, directory):
    """Address for clients -> process, for three members that list each other."""

    def is_complete(address):
        with contextlib.suppress(OSError):
            members = JsonClient(address).call("cluster/member/list")[1].get("members", ())
            return {f"http://{one}" for one in processes} == {url for m in members for url in m.get("clientURLs", ())}

    with running_cluster(system, directory) as processes:
        wait_until(lambda: all(map(is_complete, processes)))
        yield processes
