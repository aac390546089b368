"""The web application, its dashboard and its scheduled job."""

import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI, HTTPException

from replikv.aio.recipes import Schedule
from replikv.web import status_page
from shop.cluster import Sale, cluster, latest_sales, settings, stock_lock
from shop.database import database
from shop.login import authorize

logging.basicConfig()
logger = logging.getLogger("shop")

schedule = Schedule(cluster, autostart=False)  # the job needs the database, so the lifespan starts the schedule


@schedule.every(minutes=lambda: settings.report_minutes)
def report_stock() -> None:
    """Record the total stock. Each run happens in only one process, however many workers there are."""
    database.execute("INSERT INTO reports (stock) SELECT sum(stock) FROM products")


@cluster.on_change("settings/log_level")
def apply_log_level() -> None:
    """Runs in every worker, at startup and after each change."""
    logger.setLevel(settings.log_level)


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with cluster.lifespan(app):
        with database.open():
            schedule.start()
            try:
                yield
            finally:
                await schedule.stop()  # waits for a running job before the database is closed


app = FastAPI(lifespan=lifespan)

# FastAPI does not apply `dependencies=` to mounts, so the dashboard must check the login itself.
app.mount("/replikv", status_page(cluster, authorize=authorize, hosts=settings.hosts))


@app.get("/products")
def list_products() -> dict[str, Any]:
    return {
        product["name"]: {"cents": settings.discounted(product["cents"]), "stock": product["stock"]}
        for product in database.execute("SELECT * FROM products")
    }


@app.post("/products/{name}/buy")
def buy(name: str) -> dict[str, int]:
    if not settings.accept_orders:
        raise HTTPException(503, "sales are paused")
    with stock_lock:
        products = database.execute("SELECT * FROM products WHERE name = ?", name)
        if not products:
            raise HTTPException(404, "no such product")
        if products[0]["stock"] == 0:
            raise HTTPException(409, "sold out")
        # A real shop would charge the customer here. Meanwhile, the lock keeps other workers from selling the item.
        database.execute("UPDATE products SET stock = stock - 1 WHERE name = ?", name)
        latest_sales[name] = sale = Sale(cents=settings.discounted(products[0]["cents"]))
    logger.info("sold one %s", name)
    return {"cents": sale.cents}


@app.get("/sales")
def list_sales() -> dict[str, Sale]:
    latest_sales.barrier()  # includes a sale that another worker has just made
    return dict(latest_sales.items())


@app.get("/reports")
def list_reports() -> list[dict[str, Any]]:
    return database.execute("SELECT * FROM reports")
