"""A live setting and a scheduled job on asyncio, as in the README but without a web framework.

Run this program in two or three terminals, from the same directory. Only one of them runs the job. Then change
the setting from another terminal (this needs the ``cli`` extra), and stop the processes one by one with Ctrl-C:

    python examples/settings_and_jobs.py
    replikv put settings/discount 15
"""

import asyncio
import os
from dataclasses import dataclass

from replikv.aio import Cluster, stop_on_signal
from replikv.aio.recipes import Schedule


@dataclass
class Settings:
    """The defaults apply until someone stores a value."""

    discount: int = 0


cluster = Cluster.from_env()
settings = cluster.bind("settings/", Settings())
schedule = Schedule(cluster)


@cluster.on_change("settings/discount")
def show_discount() -> None:  # called in every process
    print(f"the discount is {settings.discount}%", flush=True)


@schedule.every(seconds=1)
async def publish_price_list() -> None:  # called in one process
    number = await cluster.store.increment("price-lists")
    print(f"process {os.getpid()} published price list {number}: tea costs {100 - settings.discount}", flush=True)


async def main() -> None:
    with stop_on_signal():
        async with cluster:
            await asyncio.Event().wait()  # your application runs here


if __name__ == "__main__":
    asyncio.run(main())
