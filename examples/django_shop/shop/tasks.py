"""The Celery tasks."""

from celery import shared_task

from shop.cluster import stock_lock
from shop.models import Product


@shared_task
def restock(name, amount):
    """Add items to the stock, under the same lock as the web server's sales."""
    with stock_lock:
        product = Product.objects.get(name=name)
        product.stock += amount
        product.save()
