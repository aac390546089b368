"""The rows, the columns and the application of test_every_combination.py."""

import pytest

pytest.register_assert_rewrite("support.combinations.events", "support.combinations.features")
