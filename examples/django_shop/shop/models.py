"""The database models."""

from django.db import models

from shop.cluster import live_settings


class Product(models.Model):
    """An item for sale."""

    name = models.SlugField(primary_key=True)
    cents = models.PositiveIntegerField()
    stock = models.PositiveIntegerField()

    @property
    def discounted_cents(self):
        return self.cents * (100 - live_settings.discount) // 100


class Report(models.Model):
    """The total stock at one point in time."""

    created = models.DateTimeField(auto_now_add=True)
    stock = models.PositiveIntegerField()
