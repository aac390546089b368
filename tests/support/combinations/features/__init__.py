"""The rows of test_every_combination.py: the kinds of state that an application keeps in the map."""

from support.combinations.features import claims, jobs, keys, queues, settings
from support.combinations.features.base import FEATURES

__all__ = ["FEATURES", "claims", "jobs", "keys", "queues", "settings"]
