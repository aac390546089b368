"""The gateway for clients of etcd, for threads. Written by tools/generate_apis.py."""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from typing import Any

import replikv
from replikv import etcd
from replikv.blocking.base import GatewayBase, unwrap
from replikv.blocking.cluster import Cluster

__all__ = ["EtcdGateway"]


class EtcdGateway(GatewayBase):
    """Serves etcd's v3 API, so that etcdctl and etcd's clients in any language work on the map of this peer."""

    __slots__ = ()

    def __init__(
        self,
        cluster: Cluster,
        listen: str = "127.0.0.1:2379",
        *,
        tls: ssl.SSLContext | None = None,
        prefix: str = "",
        read_only: bool = False,
        json: Sequence[str] = (),
        users: Mapping[str, Mapping[str, Any]] | None = None,
        token_ttl_s: float = 300.0,
        hosts: Sequence[str] = (),
    ) -> None:
        made = etcd.EtcdGateway(
            unwrap(cluster, replikv.Cluster),
            listen,
            tls=tls,
            prefix=prefix,
            read_only=read_only,
            json=json,
            users=users,
            token_ttl_s=token_ttl_s,
            hosts=hosts,
        )
        super().__init__(cluster._caller, made)

    @property
    def address(self) -> str:
        """What the gateway listens at, for ``etcdctl --endpoints``; empty until it does."""
        return self._for_read().address
