"""Status, metrics and similar results are plain data, which applications can serialize."""

import asyncio
import dataclasses
import json
import pickle

import pytest
import trio
from fastapi import FastAPI
from fastapi.testclient import TestClient

import replikv
from replikv import aio, blocking
from replikv.testing.thread_peers import ThreadPeers


@pytest.mark.parametrize("method", ["status", "metrics"])
@pytest.mark.parametrize("api", [replikv, aio, blocking])
def test_a_result_can_be_converted_to_a_dict_and_pickled(api, method):
    cluster = api.Cluster("a")

    async def read():
        async with cluster:
            return getattr(cluster, method)()

    if api is blocking:
        with cluster:
            result = getattr(cluster, method)()
    else:
        result = asyncio.run(read()) if api is aio else trio.run(read)
    assert "a" == dataclasses.asdict(result)["node_id"]
    assert result == pickle.loads(pickle.dumps(result))


@pytest.mark.parametrize("method", ["status", "metrics"])
@pytest.mark.parametrize("path", ["/plain", "/annotated"])
def test_a_fastapi_route_can_return_a_result(path, method):
    with ThreadPeers(2) as peers:
        result = getattr(peers[peers.leader()], method)()
    app = FastAPI()

    @app.get("/plain")
    def plain():
        return result

    @app.get("/annotated")
    def annotated() -> type(result):
        return result

    with TestClient(app) as client:
        response = client.get(path)
        assert json.loads(json.dumps(dataclasses.asdict(result))) == response.json()
        assert type(result).__name__ in client.get("/openapi.json").json()["components"]["schemas"]
