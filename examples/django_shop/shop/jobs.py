"""The scheduled jobs."""

from django.db.models import Sum

from replikv.blocking.recipes import Schedule
from shop.cluster import cluster, live_settings
from shop.models import Product, Report

schedule = Schedule(cluster)


@schedule.every(minutes=lambda: live_settings.report_minutes)
def report_stock():
    """Record the total stock. Each run happens in only one process, however many workers there are."""
    Report.objects.create(**Product.objects.aggregate(stock=Sum("stock", default=0)))
