"""A search of crash points: each short scenario is replayed once per point and fault, in the simulator.

A run without a fault lists the scenario's points, which are its disk changes and sends. The simulator is deterministic,
so a second run is identical up to a chosen point, where it injects one fault. SQLite tests its commits in this way.

``points.py`` names the points, ``faults.py`` injects the faults, ``trial.py`` is one run and its checks,
``scenarios.py`` has the procedures, and ``search.py`` puts them together.
"""
