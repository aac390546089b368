"""The cluster and the live settings. Importing this module starts nothing."""

import logging
from typing import Literal

from pydantic import BaseModel, Field

from replikv.blocking import Cluster


class LiveSettings(BaseModel):
    """Settings that can change while the shop is running, in the dashboard or with ``replikv put``."""

    discount: int = Field(default=0, ge=0, le=90, description="The discount on every product, in percent.")
    accept_orders: bool = Field(default=True, description="Turn this off to pause all sales.")
    log_level: Literal["DEBUG", "INFO", "WARNING"] = Field(default="WARNING", description="INFO logs every sale.")


cluster = Cluster.from_env()
live_settings = cluster.bind("settings/", LiveSettings())


@cluster.on_change("settings/log_level")
def apply_log_level():
    """Runs in every worker, at startup and after each change."""
    logging.getLogger("shop").setLevel(live_settings.log_level)
