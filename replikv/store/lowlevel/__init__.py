"""What other packages in replikv may use of the map beyond its public API. Applications must not import it.

These are functions instead of methods, so that they stay out of the public classes.
"""
