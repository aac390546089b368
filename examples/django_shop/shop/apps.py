"""The app configuration."""

from django.apps import AppConfig


class ShopConfig(AppConfig):
    """Declares the jobs once the models are loaded."""

    name = "shop"

    def ready(self):
        from shop import jobs  # noqa: F401, PLC0415
