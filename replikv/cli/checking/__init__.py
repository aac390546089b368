"""The parts of ``replikv check``, which tries an application's settings classes on stored values before a deploy."""
