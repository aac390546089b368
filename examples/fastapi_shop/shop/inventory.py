"""Print the current prices and stock, optionally after correcting the stock of one product."""

import argparse
import sys

from replikv import ClusterClosedError
from shop.cluster import cluster, settings, stock_lock
from shop.database import database


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m shop.inventory", description=__doc__)
    parser.add_argument("product", nargs="?", help="the product to correct")
    parser.add_argument("--stock", type=int, help="the number of items on the shelf")
    args = parser.parse_args(argv)
    if (args.product is None) != (args.stock is None) or (args.stock or 0) < 0:
        parser.error("to correct the stock, give both a product and a --stock of 0 or more")

    # connect() uses the server's settings and locks, but never creates a cluster or runs a job.
    try:
        with cluster.connect(), database.open():
            if args.product is not None:
                set_stock(args.product, args.stock)
            for product in database.execute("SELECT * FROM products"):
                print(f"{product['name']}: {settings.discounted(product['cents'])} cents, {product['stock']} in stock")
    except ClusterClosedError as error:
        sys.exit(str(error))


def set_stock(name: str, stock: int) -> None:
    if not database.execute("SELECT 1 FROM products WHERE name = ?", name):
        sys.exit(f"There is no product named {name!r}.")
    with stock_lock:  # waits for a sale in progress
        database.execute("UPDATE products SET stock = ? WHERE name = ?", stock, name)


if __name__ == "__main__":
    main()
