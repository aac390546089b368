"""Tests of the README, the pages and the examples."""
