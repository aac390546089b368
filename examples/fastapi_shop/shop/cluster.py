"""The cluster and the live settings. Importing this module starts nothing."""

from pydantic import BaseModel, Field

from replikv.aio import Cluster


class Settings(BaseModel):
    """Settings that can change while the shop is running: ``replikv put settings/discount 15``."""

    discount: int = Field(default=0, ge=0, le=90, description="In percent")

    def discounted(self, cents: int) -> int:
        return cents * (100 - self.discount) // 100


cluster = Cluster.from_env()
settings = cluster.bind("settings/", Settings())
