"""The cluster and everything that the workers share through it. Importing this module starts nothing."""

import logging
from datetime import UTC, datetime
from typing import Literal

from pydantic import BaseModel, Field

from replikv.blocking import Cluster


class LiveSettings(BaseModel):
    """Settings that can change while the shop is running, in the dashboard or with ``replikv put``."""

    discount: int = Field(default=0, ge=0, le=90, description="The discount on every product, in percent.")
    accept_orders: bool = Field(default=True, description="Turn this off to pause all sales.")
    log_level: Literal["DEBUG", "INFO", "WARNING"] = Field(default="WARNING", description="INFO logs every sale.")
    report_minutes: int = Field(default=60, ge=1, description="How often the stock is recorded, in minutes.")


class Sale(BaseModel):
    """A product's most recent sale."""

    cents: int
    time: datetime = Field(default_factory=lambda: datetime.now(UTC))


cluster = Cluster.from_env(lazy=True)  # so that the globals below do not start the cluster in commands like migrate
live_settings = cluster.bind("settings/", LiveSettings())
latest_sales = cluster.store.typed("sales/", Sale)
stock_lock = cluster.lock("stock")


@cluster.on_change("settings/log_level")
def apply_log_level():
    """Runs in every worker, at startup and after each change."""
    logging.getLogger("shop").setLevel(live_settings.log_level)
