"""The cluster and the live settings. Importing this module starts nothing."""

from dataclasses import dataclass

from replikv.blocking import Cluster


@dataclass
class LiveSettings:
    """Settings that can change while the shop is running: ``replikv put settings/discount 15``."""

    discount: int = 0  # in percent

    def __post_init__(self):
        if not 0 <= self.discount <= 90:
            raise ValueError("the discount must be between 0 and 90")


cluster = Cluster.from_env()
live_settings = cluster.bind("settings/", LiveSettings())
