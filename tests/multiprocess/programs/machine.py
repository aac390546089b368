"""Runs a program that resolves host names only by a file, as if it had its own machine.

python machine.py HOSTS PROGRAM

A line of the file has a port of 127.0.0.1, and the host names that lead there, whatever port is dialed. A name may have
several ports. The file is read at each look-up.
"""

import ipaddress
import runpy
import socket
import sys
from pathlib import Path
from typing import Any

getaddrinfo = socket.getaddrinfo


def addresses(hosts: Path, name: str, port: int) -> list[tuple[str, int]]:
    """The addresses and ports that a name leads to. Raises socket.gaierror."""
    try:
        return [(str(ipaddress.ip_address(name)), port)]
    except ValueError:
        lines = [line.split() for line in hosts.read_text("utf-8").splitlines()]
    found = [("127.0.0.1", int(own_port)) for own_port, *names in lines if name in names]
    if not found:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return found


if __name__ == "__main__":
    _, hosts, program = sys.argv

    def look_up(host: str, port: int, *args: Any, **options: Any) -> list[Any]:
        found = addresses(Path(hosts), host, port)
        return [one for address in found for one in getaddrinfo(*address, *args, **options)]

    socket.getaddrinfo = look_up  # type: ignore[assignment]
    runpy.run_path(program, run_name="__main__")
