"""Remove several members of service.py's cluster in one change, before stopping their processes.

kubectl exec shop-0 -- python remove.py shop-4 shop-3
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
    address = os.environ.get("REPLIKV_ADDRESS") or addresses[node]
    listen = os.environ.get("REPLIKV_LISTEN") or address
    join = (os.environ.get("REPLIKV_JOIN") or ",".join(addresses.values())).split(",")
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
    if len(sys.argv) < 2 or not (os.environ.get("REPLIKV_NODE") and os.environ.get("REPLIKV_MEMBERS")):
        sys.exit(__doc__)
    sys.exit(trio.run(main, os.environ["REPLIKV_NODE"], os.environ["REPLIKV_MEMBERS"], sys.argv[1:]))
