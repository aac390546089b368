"""Peers and servers of the status page, and requests to them."""

import contextlib
import http.client
import os
import subprocess
import sys

from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient
from support.systems import TERMINATED

from replikv.blocking import Cluster
from replikv.web import status_page

TOKEN = "a-token-for-tests-only"

FROM_PAGE = {"Replikv-Request": "1"}
"""The header that the dashboard's script sends with every request."""


def mounted(cluster, **options):
    """Return an in-process client for an application that mounts the dashboard. Its URLs are relative to the mount."""
    return client_for(Starlette(routes=[Mount("/replikv", status_page(cluster, **options))]), "/replikv/")


def client_for(app, path="/"):
    """Return an in-process client, to be used as a context manager."""
    return TestClient(app, f"http://localhost{path}")


@contextlib.contextmanager
def running(directory):
    """A peer with its control socket."""
    with Cluster("a", data_dir=directory) as cluster:
        cluster.wait_leader()
        yield cluster


@contextlib.contextmanager
def served(directory, *options):
    """The command ``replikv page``; its address."""
    command = [sys.executable, "-m", "replikv", "page", "--data-dir", str(directory), "--port", "0", *options]
    environment = os.environ | {"REPLIKV_PAGE_TOKEN": TOKEN}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as server:
        try:
            yield server.stdout.readline().split()[-1]
        finally:
            server.terminate()
            assert server.wait(20) == TERMINATED


def ask(address, method, path, body=None, **headers):
    """The status and the text of an answer."""
    host = address.split("/")[2]
    connection = http.client.HTTPConnection(host, timeout=20)
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request(method, path, body, {"Host": host} | sent)
    with contextlib.closing(connection), connection.getresponse() as answer:
        return answer.status, answer.read().decode()
