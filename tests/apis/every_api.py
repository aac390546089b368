"""Runs one test on trio, asyncio and threads."""

import asyncio
import contextlib
import importlib
import inspect

import pytest
import trio

from replikv import blocking


async def done(result):
    return await result if inspect.isawaitable(result) else result


def entered(manager):
    is_async = hasattr(manager, "__aenter__") and not isinstance(manager, blocking.Cluster)
    return manager if is_async else as_async(manager)


@contextlib.asynccontextmanager
async def as_async(manager):
    with manager as value:
        yield value


def on_every_api(test):
    """Call ``test(cluster, recipes)``. With threads, the coroutine never suspends, so it needs no event loop."""

    async def main(api):
        async with entered(importlib.import_module(api).Cluster("a")) as cluster:
            await test(cluster, importlib.import_module(f"{api}.recipes"))

    @pytest.mark.parametrize("api", ["replikv", "replikv.aio", "replikv.blocking"])
    def run(api):
        if api == "replikv":
            trio.run(main, api)
        elif api == "replikv.aio":
            asyncio.run(main(api))
        else:
            with pytest.raises(StopIteration):
                main(api).send(None)

    return run
