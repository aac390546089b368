"""The ``inventory`` management command."""

from django.core.management.base import BaseCommand, CommandError
from shop.cluster import cluster, stock_lock
from shop.models import Product

from replikv import ClusterClosedError


class Command(BaseCommand):
    """Print the current prices and stock, optionally after correcting the stock of one product."""

    help = __doc__

    def add_arguments(self, parser):
        parser.add_argument("product", nargs="?", help="the product to correct")
        parser.add_argument("--stock", type=int, help="the number of items on the shelf")

    def handle(self, *args, product, stock, **options):
        if (product is None) != (stock is None) or (stock or 0) < 0:
            raise CommandError("To correct the stock, give both a product and a --stock of 0 or more.")

        # connect() uses the server's settings and locks, but never creates a cluster or runs a job.
        try:
            with cluster.connect():
                if product is not None:
                    self.set_stock(product, stock)
                for each in Product.objects.all():
                    self.stdout.write(f"{each.name}: {each.discounted_cents} cents, {each.stock} in stock")
        except ClusterClosedError as error:
            raise CommandError(error) from error

    def set_stock(self, name, stock):
        products = Product.objects.filter(name=name)
        if not products.exists():
            raise CommandError(f"There is no product named {name!r}.")
        with stock_lock:  # waits for a sale in progress
            products.update(stock=stock)
