"""The web application and its scheduled job."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI, HTTPException

from replikv.aio.recipes import Schedule
from shop.cluster import cluster, settings
from shop.database import database

schedule = Schedule(cluster, autostart=False)  # the job needs the database, so the lifespan starts the schedule


@schedule.every(hours=1)
def report_stock() -> None:
    """Record the total stock. Each run happens in only one process, however many workers there are."""
    database.execute("INSERT INTO reports (stock) SELECT sum(stock) FROM products")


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


@app.get("/products")
def list_products() -> dict[str, Any]:
    return {
        product["name"]: {"cents": settings.discounted(product["cents"]), "stock": product["stock"]}
        for product in database.execute("SELECT * FROM products")
    }


@app.post("/products/{name}/buy")
def buy(name: str) -> dict[str, int]:
    # FastAPI runs a plain `def` endpoint in a thread, so it uses the blocking API of the same cluster.
    with cluster.blocking.lock(f"stock-{name}"):
        products = database.execute("SELECT * FROM products WHERE name = ?", name)
        if not products:
            raise HTTPException(404, "no such product")
        if products[0]["stock"] == 0:
            raise HTTPException(409, "sold out")
        # A real shop would charge the customer here. Meanwhile, the lock keeps other workers from selling the item.
        database.execute("UPDATE products SET stock = stock - 1 WHERE name = ?", name)
    return {"cents": settings.discounted(products[0]["cents"])}


@app.get("/reports")
def list_reports() -> list[dict[str, Any]]:
    return database.execute("SELECT * FROM reports")
