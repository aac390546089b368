"""A peer with one temporary and one unset setting. It reports both keys' values and leases for each line of input."""

import dataclasses
import json
import sys

from reporting import tell

import replikv
from replikv.blocking import Cluster


@dataclasses.dataclass
class Shop:
    discount: int = 0
    limit: int = 0


if __name__ == "__main__":
    with Cluster("a", **json.loads(sys.argv[1])) as cluster:
        cluster.bind("s/", Shop())
        cluster.store.put("s/discount", 50, ttl_s=3600)
        tell(package=replikv.__file__)
        for _ in sys.stdin:
            tell(**{entry.key: [entry.value, entry.lease] for entry in cluster.store.entries("s/")})
