"""Placeholders for the fragments of docs/etcd.md."""

import functools

import trio

from replikv import etcd

EtcdGateway = functools.partial(etcd.EtcdGateway, listen="127.0.0.1:0")  # the default port may be in use


async def serve():
    await trio.sleep(0.1)
