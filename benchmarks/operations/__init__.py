"""The part of the growth benchmark that measures each public operation at its usual size and at ten times that.

``maps.py`` and ``recipes.py`` list the scenarios, ``scenario.py`` runs one, and ``report.py`` compares the sizes.
"""
