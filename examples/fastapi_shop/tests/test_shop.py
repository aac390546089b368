"""Unit tests. None of them touches the development cluster, so they can run while the server is up."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from shop import inventory
from shop.app import schedule
from shop.cluster import cluster, latest_sales, settings, stock_lock
from shop.database import database

from replikv import SchemaError
from replikv.testing import override


def test_discount_lowers_the_price(client):
    with override(settings, discount=25):
        assert client.get("/products").json()["tea"]["cents"] == 300
    assert client.get("/products").json()["tea"]["cents"] == 400


def test_discount_above_90_percent_is_rejected():
    with pytest.raises(SchemaError):
        cluster.blocking.store.put("settings/discount", 95)


def test_sales_can_be_paused(client):
    with override(settings, accept_orders=False):
        assert client.post("/products/tea/buy").status_code == 503


def test_concurrent_buyers_cannot_oversell(client):
    with ThreadPoolExecutor(12) as pool:
        statuses = pool.map(lambda _: client.post("/products/tea/buy").status_code, range(12))
    assert sorted(statuses) == [200] * 10 + [409] * 2


def test_latest_sale_is_recorded(client):
    assert not latest_sales  # the globals carry nothing over from other tests
    client.post("/products/tea/buy")
    assert latest_sales["tea"].cents == client.get("/sales").json()["tea"]["cents"] == 400


def test_buyer_waits_for_the_stock_lock(client):
    with ThreadPoolExecutor(1) as pool, stock_lock, cluster.blocking.store.watch("locks/", timeout_s=10) as waiters:
        buying = pool.submit(client.post, "/products/tea/buy")
        next(waiters)
        assert not latest_sales
    assert buying.result().status_code == 200


@pytest.mark.anyio
async def test_job_records_the_total_stock():
    with database.open():
        await schedule.run_now("report_stock")
        assert database.execute("SELECT stock FROM reports") == [{"stock": 20}]


def test_command_corrects_the_stock(capsys):
    cluster.blocking.store.put("settings/discount", 50)
    inventory.main(["tea", "--stock", "3"])
    assert "tea: 200 cents, 3 in stock" in capsys.readouterr().out
