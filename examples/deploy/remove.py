"""Remove members from the cluster before stopping their processes.

kubectl exec service-0 -- python remove.py service-4 service-3
docker compose exec a python remove.py c

Run this script alongside a member that will stay in the cluster. The script reads the same environment variables as
service.py, and joins the cluster as a temporary in-memory learner. It listens on the port after that member's port.
"""

import os
import sys

import trio

from replikv import Cluster, ConfigurationError, RemovedError, UnavailableError


def next_port(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + 1}"


async def main(node: str, members: str, nodes: list[str]) -> str | None:
    """Remove the given members, then this script's temporary learner. Return an error message, or None on success."""
    addresses = dict(member.split("=") for member in members.split(","))
    address = os.environ.get("ADDRESS") or addresses[node]
    listen = os.environ.get("LISTEN") or address
    join = os.environ["JOIN"].split(",") if "JOIN" in os.environ else list(addresses.values())
    name, error = f"{node}-remove", None
    try:
        async with Cluster(
            name, address=next_port(address), listen=next_port(listen), join=join, learner=True
        ) as cluster:
            try:
                await cluster.change_members(remove=nodes)
                print(f"removed {', '.join(nodes)}: stop their processes now", flush=True)
            except (ConfigurationError, UnavailableError) as exc:
                error = str(exc)
            await cluster.remove_member(name)
            await trio.sleep_forever()
    except RemovedError:
        return error


if __name__ == "__main__":
    if len(sys.argv) < 2 or not {"NODE", "MEMBERS"} <= os.environ.keys():
        sys.exit(__doc__)
    sys.exit(trio.run(main, os.environ["NODE"], os.environ["MEMBERS"], sys.argv[1:]))
