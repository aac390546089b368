"""By default, a balancer counts a real client's error unless it blames the request."""

import asyncio
import contextlib
import http.server
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import grpc
import httpx
import httpx2
import pytest
import requests

from replikv import aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking.recipes import ServiceRegistry

ENDPOINTS = {"services/api/a:1": {}, "services/api/b:1": {}}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/garbage":
            self.wfile.write(b"not HTTP\r\n\r\n")
        elif self.path != "/hang-up":
            self.send_error(int(self.path[1:]))

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def web():
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def rpc():
    def fail(name, context):
        context.abort(grpc.StatusCode[name.decode()], "on purpose")

    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        methods = {"Fail": grpc.unary_unary_rpc_method_handler(fail)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


@pytest.fixture
def closed():
    """An address that refuses connections."""
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        return f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def counts():
    """Return a function that makes a failing call in a balancer's block, and returns whether the error counted."""

    def counts(call, *arguments):
        balancer = ServiceRegistry(cluster.store).balancer("api", retry_after_s=600)
        with pytest.raises(Exception), balancer.endpoint() as endpoint:  # noqa: B017, PT011  # each client has its own
            call(*arguments)
        return endpoint not in (balancer.pick(), balancer.pick())

    with blocking.Cluster("a") as cluster:
        cluster.store.update(ENDPOINTS)
        yield counts


def with_httpx(url):
    httpx.get(url, trust_env=False, verify=False, timeout=60).raise_for_status()  # loading certificates is slow


def with_httpx2(url):
    httpx2.get(url, trust_env=False, verify=False, timeout=60).raise_for_status()


def with_requests(url):
    with requests.Session() as session:
        session.trust_env = False
        session.get(url).raise_for_status()


def with_urllib(url):
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url)
    except urllib.error.HTTPError as exc:
        exc.close()
        raise


async def get_with_aiohttp(url):
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url)


def with_aiohttp(url):
    asyncio.run(get_with_aiohttp(url))


@pytest.mark.parametrize("get", [with_httpx, with_httpx2, with_requests, with_urllib, with_aiohttp])
def test_only_an_http_status_below_500_does_not_count(counts, web, closed, get):
    paths = ["400", "404", "429", "499", "500", "503", "garbage", "hang-up"]
    assert paths[4:] == [path for path in paths if counts(get, f"http://{web}/{path}")]
    assert counts(get, f"http://{closed}/")


NO_PROXY = [("grpc.enable_http_proxy", 0)]


def with_grpc(address, name):
    with grpc.insecure_channel(address, NO_PROXY) as channel:
        channel.unary_unary("/Test/Fail")(name.encode(), timeout=60)


def with_grpc_aio(address, name):
    async def call():
        async with grpc.aio.insecure_channel(address, NO_PROXY) as channel:
            await channel.unary_unary("/Test/Fail")(name.encode(), timeout=60)

    asyncio.run(call())


@pytest.mark.parametrize("call", [with_grpc, with_grpc_aio])
def test_only_the_grpc_equivalents_of_a_server_error_count(counts, rpc, closed, call):
    counted = {code.name for code in grpc.StatusCode if code.name != "OK" and counts(call, rpc, code.name)}
    server_errors = {"UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"}
    assert {*server_errors, "RESOURCE_EXHAUSTED"} == counted
    assert counts(call, closed, "NOT_FOUND")


def fail_with(error):
    raise error


def test_an_error_without_a_status_counts(counts):
    cyclic = KeyError()
    cyclic.__cause__ = cyclic
    for error in (requests.HTTPError(), grpc.RpcError(), aiohttp.TooManyRedirects(None, ()), cyclic):
        assert counts(fail_with, error)


def test_an_error_that_is_raised_from_a_response_is_judged_by_that_response(counts, web):
    def translate(status):
        try:
            with_httpx(f"http://{web}/{status}")
        except httpx.HTTPStatusError as exc:
            raise LookupError("no such order") from exc

    assert [False, True] == [counts(translate, status) for status in (404, 503)]


def test_the_default_is_the_same_on_asyncio(web):
    async def main():
        async with aio.Cluster("a") as cluster:
            await cluster.store.update(ENDPOINTS)
            balancer = aio_recipes.ServiceRegistry(cluster.store).balancer("api", retry_after_s=600)
            for status, in_rotation in ((404, 2), (503, 1)):
                with contextlib.suppress(aiohttp.ClientResponseError):
                    async with balancer.endpoint():
                        await get_with_aiohttp(f"http://{web}/{status}")
                assert in_rotation == len({balancer.pick().address for _ in range(2)})

    asyncio.run(main())


@pytest.mark.slow
def test_judging_an_error_imports_no_client_library():
    program = (
        "import sys; from replikv.recipes.failures import blames_server; assert blames_server(OSError());"
        " assert not {'aiohttp', 'grpc', 'httpx', 'httpx2', 'requests'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
