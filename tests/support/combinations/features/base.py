"""What each row of the table defines."""

FEATURES = {}

TTL_S = 30
"""Longer than any event takes."""


class Feature:
    """A row of the table. ``states`` maps the words in its cells to what :meth:`read` must return."""

    survives_compaction = True

    def __init_subclass__(cls, row):
        FEATURES[row] = cls

    def __init__(self, site):
        self.site = site

    @property
    def store(self):
        return self.site.store

    def arguments(self):
        """Return further arguments for one ``Cluster``."""
        return {}

    def declare(self, worker):
        """Do what the application does when a worker starts."""

    async def create(self):
        """Create the old state."""
        raise NotImplementedError

    async def change(self):
        """Move on to the new state. If a full quota stops this, it must stop the first write."""
        raise NotImplementedError

    def edit(self):
        """Return the key that an operator edits, and its new value."""
        raise NotImplementedError

    async def read(self, worker):
        """Return the state as one worker sees it."""
        raise NotImplementedError

    async def use(self, state):
        """Go on using the feature, starting from what :meth:`read` returned, and check that it keeps its promises."""
        raise NotImplementedError
