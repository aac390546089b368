"""A WSGI application for gunicorn that runs as if it were in a pod. It works with the last release, too.

POD_NAME is its host name. The file POD_DNS has a host name and an IP address on each line, and is read at each lookup;
no other name resolves, except localhost. POD_SETTINGS is a JSON object of settings.
"""

import ipaddress
import json
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import replikv
from replikv.blocking import Cluster
from replikv.blocking.recipes import Lock

TIMEOUT_S = 2.0
"""The tests retry, so a request gives up early instead of occupying the worker."""

getaddrinfo = socket.getaddrinfo


def look_up(host: str | bytes, *args: Any, **options: Any) -> list[Any]:
    name = host.decode() if isinstance(host, bytes) else host
    try:
        found = [name if name == "localhost" else str(ipaddress.ip_address(name))]
    except ValueError:
        records = map(str.split, Path(os.environ["POD_DNS"]).read_text("utf-8").splitlines())
        found = [ip for listed, ip in records if listed == name]
    if not found:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [one for ip in found for one in getaddrinfo(ip, *args, **options)]


socket.getaddrinfo = look_up
socket.gethostname = lambda: os.environ["POD_NAME"]

cluster = Cluster.from_env(settings=replikv.Settings(**json.loads(os.environ["POD_SETTINGS"])))
cluster.start()


def status() -> dict[str, object]:
    current = cluster.status()
    return {
        "pid": os.getpid(),
        "package": replikv.__file__,
        "ready": cluster.ready(),
        "origin": current.origin,
        "voters": sorted(name for name, member in current.members.items() if member.role == "voter"),
        "doctor": cluster.doctor(),
        "data": dict(cluster.store.items()),
    }


def put(key: str, value: str) -> bool:
    cluster.store.put(key, value, timeout_s=TIMEOUT_S)
    return True


def token() -> int:
    with Lock(cluster.store, "report", ttl_s=3, timeout_s=TIMEOUT_S) as claim:
        return claim.token


ROUTES: dict[str, Callable[..., object]] = {route.__name__: route for route in (status, put, token)}


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """``/put/a/b`` calls ``put("a", "b")``."""
    name, *arguments = environ["PATH_INFO"].strip("/").split("/")
    try:
        code, result = "200 OK", ROUTES[name](*arguments)
    except (replikv.ReplikvError, TimeoutError) as exc:
        code, result = "503 Service Unavailable", repr(exc)
    start_response(code, [("Content-Type", "application/json")])
    return [json.dumps(result).encode()]
