"""Consumers that wait in line share a queue with those of the last release that has no line."""

import contextlib

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from support.releases import check_out

from replikv.demo.ports import free_ports

pytestmark = pytest.mark.slow

RELEASE = "792d0ce"


def test_old_and_new_consumers_all_get_items_and_each_item_is_delivered_once(tmp_path):
    sources = {"a": check_out(RELEASE, tmp_path / "release"), "b": CURRENT, "c": CURRENT}
    members = {node: f"127.0.0.1:{port}" for node, port in zip(sources, free_ports(3), strict=True)}
    with contextlib.ExitStack() as stack:
        processes = []
        for node, source in sources.items():
            process = ReleaseProcess("queue_peer.py", source, node_id=node, members=members, data_dir=tmp_path / node)
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            process.wait_started()
        for producer in processes:
            producer.request(count=2)
            done = producer.request(count=9)["done"]
            assert list("aaabbbccc") == sorted(node for node, _ in done[-9:])
        assert [1] * 33 == [deliveries for _, deliveries in done]
