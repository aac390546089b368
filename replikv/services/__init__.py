"""The keys of the service registry, which ``ServiceRegistry`` and the control socket share."""
