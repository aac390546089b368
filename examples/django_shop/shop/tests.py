"""Unit tests. None of them touches the development cluster, so they can run while the server is up."""

from io import StringIO

from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client, TestCase

from replikv import SchemaError
from replikv.testing import isolated, override
from shop.cluster import cluster, latest_sales, live_settings, stock_lock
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

    def test_sales_can_be_paused(self):
        with override(live_settings, accept_orders=False):
            self.assertEqual(self.client.post("/products/tea/buy").status_code, 503)

    def test_sold_out_product_cannot_be_bought(self):
        statuses = [self.client.post("/products/tea/buy").status_code for _ in range(11)]
        self.assertEqual(statuses, [200] * 10 + [409])

    def test_latest_sale_is_recorded_under_the_lock(self):
        self.assertEqual(len(latest_sales), 0)  # the globals carry nothing over from other tests
        with cluster.store.watch(timeout_s=10) as changes:
            self.client.post("/products/tea/buy")
            self.assertEqual([next(changes).key.split("/")[0] for _ in range(3)], ["locks", "sales", "locks"])
        self.assertFalse(stock_lock.locked())
        self.assertEqual(latest_sales["tea"].cents, 400)
        self.assertEqual(self.client.get("/sales").json()["tea"]["cents"], 400)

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


class DashboardTests(TestCase):
    """Staff members can view the dashboard, and superusers can make changes."""

    def setUp(self):
        self.enterContext(isolated())
        self.client = Client(enforce_csrf_checks=True)

    def set_discount(self):
        changes = {"changes": {"settings/discount": {"text": "25"}}}
        return self.client.post("/replikv/api/settings", changes, "application/json", headers={"Replikv-Request": "1"})

    def assert_locked_out(self):
        for path in ("/replikv/", "/replikv/page.js", "/replikv/api/keys", "/replikv/api/settings"):
            self.assertRedirects(self.client.get(path), f"/admin/login/?next={path}")
        self.assertEqual(self.set_discount().status_code, 403)

    def test_anonymous_user_is_sent_to_the_login_page(self):
        self.assert_locked_out()

    def test_customer_is_sent_to_the_login_page(self):
        self.client.force_login(User.objects.create_user("customer"))
        self.assert_locked_out()

    def test_staff_member_can_only_read(self):
        self.client.force_login(User.objects.create_user("viewer", is_staff=True))
        self.assertEqual(self.client.get("/replikv/api/settings").status_code, 200)
        self.assertEqual(self.set_discount().status_code, 403)

    def test_superuser_changes_a_setting(self):
        self.client.force_login(User.objects.create_superuser("admin"))
        self.assertEqual(self.set_discount().status_code, 200)
        self.assertEqual(live_settings.discount, 25)
        history = self.client.get("/replikv/api/settings/history?key=settings/discount").json()
        self.assertEqual(history["records"][0]["author"], "admin")
