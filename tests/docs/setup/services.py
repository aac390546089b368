"""Placeholders for the fragments of docs/services.md."""

import trio

from replikv.recipes import ServiceRegistry


async def serve(*_):
    await trio.sleep(0.1)


charge = serve


async def set_up(names, nursery):
    """Provide an endpoint for the balancer."""

    async def run_server(task_status):
        async with ServiceRegistry(names["store"]).register("payments", "10.0.0.6:8080", metadata={"zone": "b"}):
            task_status.started()
            await trio.sleep_forever()

    await nursery.start(run_server)
