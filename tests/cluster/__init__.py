"""Tests of whole clusters in one process."""
