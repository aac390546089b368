"""A worker with a gateway. Arguments: the API, the address, and the gateway's options as JSON.

It prints its node id and the gateway's address, or the error. It then answers one command per line until its input
ends. This program also runs on the previous release.
"""

import asyncio
import importlib
import json
import os
import sys
import warnings

import trio

from replikv import AddressError, Settings, TlsFiles

api, listen, options = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
package = "replikv" if api == "trio" else f"replikv.{api}"
EtcdGateway = importlib.import_module(f"{package}.etcd").EtcdGateway
if "tls" in options:
    options["tls"] = TlsFiles(*options["tls"])
cluster = importlib.import_module(package).Cluster.from_env(settings=Settings(connect_timeout_s=2.0))
gateway = EtcdGateway(cluster, listen, **options)


def say(answer):
    print(json.dumps(answer), flush=True)  # noqa: T201


def fork():
    """Fork a child that lives until the input ends."""
    warnings.simplefilter("ignore", DeprecationWarning)
    if not os.fork():
        os.read(0, 1)
        os._exit(0)


def converse():
    say([cluster.status().node_id, gateway.address])
    commands = {
        "is_serving": lambda: gateway.is_serving,
        "doctor": lambda: [finding for finding in doctor() if "etcd" in finding],
        "fork": fork,
        "shutdown": cluster.close if api == "blocking" else None,
    }
    for line in sys.stdin:
        say(commands[line.strip()]())


def doctor():
    return trio.from_thread.run_sync(cluster.doctor) if api == "trio" else cluster.doctor()


async def main(to_thread):
    async with cluster, gateway:
        await to_thread(converse)


try:
    if api == "trio":
        trio.run(main, trio.to_thread.run_sync)
    elif api == "aio":
        asyncio.run(main(asyncio.to_thread))
    else:
        with cluster, gateway:
            converse()
except AddressError as error:
    say([None, error.strerror])
