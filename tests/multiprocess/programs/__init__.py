"""The programs that these tests run in child processes, and the modules that those programs import.

They run as scripts, some with the package of an earlier release. They import each other by their bare module names, and
cannot import ``harness`` or ``support``.
"""
