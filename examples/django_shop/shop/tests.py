"""Unit tests. None of them touches the development cluster, so they can run while the server is up."""

from io import StringIO

from django.core.management import call_command
from django.test import TestCase

from replikv import SchemaError
from replikv.testing import isolated, override
from shop.cluster import cluster, live_settings
from shop.jobs import schedule
from shop.models import Report

# ruff: noqa: PT009, PT027  # Django's test runner uses unittest's assertions


class ShopTests(TestCase):
    """Every test gets an empty in-memory cluster, with jobs turned off."""

    fixtures = ("products",)

    def setUp(self):
        self.enterContext(isolated())

    def test_discount_lowers_the_price(self):
        with override(live_settings, discount=25):
            self.assertEqual(self.client.get("/products").json()["tea"]["cents"], 300)
        self.assertEqual(self.client.get("/products").json()["tea"]["cents"], 400)

    def test_discount_above_90_percent_is_rejected(self):
        with self.assertRaises(SchemaError):
            cluster.store.put("settings/discount", 95)

    def test_sold_out_product_cannot_be_bought(self):
        statuses = [self.client.post("/products/tea/buy").status_code for _ in range(11)]
        self.assertEqual(statuses, [200] * 10 + [409])

    async def test_likes_are_counted(self):
        await self.async_client.post("/products/tea/like")
        response = await self.async_client.post("/products/tea/like")
        self.assertEqual(response.json(), {"likes": 2})

    def test_job_records_the_total_stock(self):
        schedule.run_now("report_stock")
        self.assertEqual(Report.objects.get().stock, 20)

    def test_command_corrects_the_stock(self):
        cluster.store.put("settings/discount", 50)
        output = StringIO()
        call_command("inventory", "tea", stock=3, stdout=output)
        self.assertIn("tea: 200 cents, 3 in stock", output.getvalue())
