"""Benchmarks for replikv, which are not shipped with the package.

Run them from the root of a checkout: ``python -m benchmarks puts``.
"""
