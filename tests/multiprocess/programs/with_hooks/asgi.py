"""Feature flags in all workers of uvicorn: ``uvicorn --workers 4 asgi:app``."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from typing import Annotated, Any

from fastapi import Body, FastAPI

from replikv.aio import Cluster


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with Cluster("a", address="127.0.0.1:7001", data_dir="state", workers=True) as app.state.cluster:
        try:
            yield
        except asyncio.CancelledError:
            # The peer has failed, by its disk for example. Uvicorn starts another worker in place of this one.
            signal.raise_signal(signal.SIGTERM)
            raise


app = FastAPI(lifespan=lifespan)


@app.get("/flags/{name}")
async def read(name: str) -> dict[str, object]:
    return {"value": await app.state.cluster.store.get(name)}


@app.put("/flags/{name}")
async def write(name: str, value: Annotated[Any, Body()]) -> dict[str, object]:
    await app.state.cluster.store.put(name, value)
    return {}
