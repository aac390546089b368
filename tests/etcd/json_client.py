"""Clients of the JSON API: one on a socket, and one on a stream of trio."""

import base64
import contextlib
import http.client
import json

import h11

__all__ = ["HttpClient", "JsonClient", "body_of"]


def body_of(fields):
    """JSON, with bytes in Base64."""
    return json.dumps(fields, default=lambda data: base64.b64encode(data).decode()).encode()


class JsonClient:
    """Makes a connection for each call."""

    def __init__(self, address):
        self.address = address
        self.headers = {}

    @contextlib.contextmanager
    def stream(self, path, *requests):
        """The response, whose lines can be read."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            connection.request("POST", f"/v3/{path}", b"".join(map(body_of, requests)), self.headers)
            with connection.getresponse() as response:
                yield response

    def call(self, path, **fields):
        """Status and body."""
        with self.stream(path, fields) as response:
            return response.status, json.load(response)

    def watch(self, responses, **fields):
        """The first responses of a watch."""
        with self.stream("watch", {"create_request": fields}) as response:
            return [json.loads(response.readline())["result"] for _ in range(responses)]


class HttpClient:
    """One connection of HTTP/1.1."""

    def __init__(self, stream):
        self.stream = stream
        self.h11 = h11.Connection(h11.CLIENT)

    async def send(self, *events):
        await self.stream.send_all(b"".join(map(self.h11.send, events)))

    async def receive(self):
        while (event := self.h11.next_event()) is h11.NEED_DATA:
            self.h11.receive_data(await self.stream.receive_some())
        return event

    async def begin(self, path, method="POST", **headers):
        """Send the headers of a request whose body follows in chunks."""
        headers = {"host": "test", "transfer-encoding": "chunked", **headers}
        await self.send(h11.Request(method=method, target=path, headers=list(headers.items())))

    async def call(self, path, body=b"", method="POST", **headers):
        """Status and body."""
        await self.begin(path, method, **headers)
        data = body if isinstance(body, bytes) else body_of(body)
        await self.send(*([h11.Data(data)] if data else []), h11.EndOfMessage())
        response, text = await self.receive(), b""
        while isinstance(event := await self.receive(), h11.Data):
            text += event.data
        self.h11.start_next_cycle()
        return response.status_code, json.loads(text)
