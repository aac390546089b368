"""The cluster and everything that the workers share through it. Importing this module starts nothing."""

from datetime import UTC, datetime
from typing import Literal

from pydantic import BaseModel, Field, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict

from replikv.aio import Cluster


class Settings(BaseSettings):
    """The shop's settings. Each starts out with its default, or with an environment variable such as SHOP_DISCOUNT."""

    model_config = SettingsConfigDict(env_prefix="SHOP_")

    discount: int = Field(default=0, ge=0, le=90, description="The discount on every product, in percent.")
    accept_orders: bool = Field(default=True, description="Turn this off to pause all sales.")
    log_level: Literal["DEBUG", "INFO", "WARNING"] = Field(default="WARNING", description="INFO logs every sale.")
    report_minutes: int = Field(default=60, ge=1, description="How often the stock is recorded, in minutes.")

    # These are not live, so users of the dashboard cannot see or change them.
    admin_password: SecretStr = SecretStr("")
    hosts: list[str] = ["127.0.0.1", "localhost"]

    def discounted(self, cents: int) -> int:
        return cents * (100 - self.discount) // 100


class Sale(BaseModel):
    """A product's most recent sale."""

    cents: int
    time: datetime = Field(default_factory=lambda: datetime.now(UTC))


cluster = Cluster.from_env()
settings = cluster.bind("settings/", Settings(), fields=["discount", "accept_orders", "log_level", "report_minutes"])

# FastAPI runs plain `def` endpoints in threads, so these use the blocking API. For `async def`, leave out `.blocking`.
latest_sales = cluster.blocking.store.typed("sales/", Sale)
stock_lock = cluster.blocking.lock("stock")
