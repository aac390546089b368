"""The feature flag service that test_fastapi.py runs as three uvicorn processes."""

import json
from collections.abc import AsyncIterator
from typing import Annotated, Any

from fastapi import Body, FastAPI, Request
from fastapi.responses import JSONResponse, StreamingResponse

from replikv.aio import Cluster, OutcomeUnknownError, UnavailableError

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}

cluster = Cluster.from_env(members=MEMBERS, workers=False)
app = FastAPI(lifespan=cluster.lifespan)


@app.get("/flags")
async def read_flags() -> dict[str, Any]:
    """Return all flags from this process's in-memory replica."""
    return dict(cluster.store.scoped("flags/").items())


@app.put("/flags/{name}")
async def set_flag(name: str, value: Annotated[Any, Body()]) -> int:
    """Set a flag, and respond once a majority of the processes has it on disk."""
    return await cluster.store.put(f"flags/{name}", value)


@app.get("/changes")
async def changes() -> StreamingResponse:
    """Stream one line per change until the client disconnects."""

    async def lines() -> AsyncIterator[str]:
        async with cluster.store.scoped("flags/").watch(snapshot=True) as changes:
            async for change in changes:
                yield json.dumps({change.key: change.value}) + "\n"

    return StreamingResponse(lines(), media_type="application/jsonl")


@app.get("/ready")
async def ready() -> JSONResponse:
    """Report readiness and any known problems to a load balancer. Respond with 503 if this process is not ready."""
    answer = {"leader": cluster.status().leader, "problems": cluster.doctor()}
    return JSONResponse(answer, 200 if cluster.ready() else 503)


@app.exception_handler(UnavailableError)
@app.exception_handler(OutcomeUnknownError)
async def unavailable(request: Request, error: Exception) -> JSONResponse:
    """Respond with 503 if no quorum was reached in time. The message says whether the change may still take effect."""
    return JSONResponse({"detail": str(error)}, 503)
