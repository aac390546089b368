"""Gives the application's own Cluster objects a fresh in-memory cluster for the duration of a test."""

import asyncio
import contextlib
from typing import Any

import replikv
from replikv import aio, blocking
from replikv.cluster.instances import instances, observers
from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.states import Mode
from replikv.errors import ConfigurationError, ReplikvError
from replikv.live_settings.objects import clone, update_in_place

__all__ = ["isolated"]

AnyCluster = replikv.Cluster | aio.Cluster | blocking.Cluster


class isolated:  # noqa: N801  # used like a function, as contextlib.suppress is
    """A context manager in which the application's clusters are empty, in memory, and run no jobs.

    With pytest, use the ``replikv_isolated`` fixture instead. With unittest or Django's test runner::

        def setUp(self):
            self.enterContext(isolated())

    The Cluster objects themselves are changed, so ``bind``, ``Schedule``, ``lifespan`` and every module that imported
    them all use the in-memory cluster. Bound settings have their defaults at the start and after the end of the block.

    An asyncio or blocking cluster starts on first use, works from any thread and any event loop, and keeps its data
    until the block exits. If it was already running, it is shut down first, which ends its subscriptions, and starts
    again on its first use after the block. A trio cluster needs a nursery, so the test or the application has to enter
    it as usual.

    Inside an asyncio event loop, use ``async with``.

    Outside this block, pytest, ``python -m unittest`` and Django's ``test`` command still protect your development
    data, by making ``Cluster.from_env()`` use a temporary directory. That protection has limits:

    - Django's command is recognized in any script whose first argument is ``test``. However, a cluster that the script
      creates before it calls ``execute_from_command_line`` may use the development data.
    - A subprocess inherits the temporary directory. Except under pytest, import ``Cluster`` before you start the
      subprocess or set a ``REPLIKV_*`` variable, because that import creates the directory and replaces the variables.
      Keep that first import outside ``mock.patch.dict(os.environ)``, which brings them back until replikv's next call.
    - The workers of ``manage.py test --parallel`` share one directory, and so see each other's data unless they use
      ``isolated()``. Each worker of pytest-xdist has its own.

    Args:
        clusters: The clusters to isolate. By default, these are all clusters that exist, and all that ``from_env``
            creates inside the block.

    Raises:
        ConfigurationError: An argument is not a Cluster, or is a trio cluster that is running.
    """

    def __init__(self, *clusters: AnyCluster) -> None:
        for cluster in clusters:
            if not isinstance(cluster, AnyCluster):
                raise ConfigurationError(f"isolated() takes Cluster objects, not {cluster!r:.100}")
        self._clusters = clusters
        self._undo = contextlib.ExitStack()

    def __enter__(self) -> None:
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._undo.close)
            clusters: list[object] = [*(self._clusters or instances)]
            # A wrapper comes before the trio cluster inside it, which only the wrapper can shut down.
            for cluster in sorted(clusters, key=lambda each: isinstance(each, replikv.Cluster)):
                self._isolate(cluster)
            if not self._clusters:
                observers.append(self._isolate)
                self._undo.callback(observers.remove, self._isolate)
            on_error.pop_all()

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    async def __aenter__(self) -> None:
        await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.__exit__)

    def _isolate(self, cluster: object) -> None:
        if isinstance(cluster, aio.Cluster):
            cluster = cluster.blocking
        if isinstance(cluster, blocking.Cluster):
            self._isolate_wrapper(cluster)
        elif isinstance(cluster, replikv.Cluster) and not cluster._lifecycle.is_running:
            self._replace(cluster._lifecycle)
        elif self._clusters:
            raise ConfigurationError("a running trio cluster cannot be isolated; enter it inside the isolated() block")

    def _isolate_wrapper(self, cluster: blocking.Cluster) -> None:
        lifecycle = cluster._lifecycle
        self._undo.enter_context(lifecycle.resuming_afterwards())
        _shut_down(cluster)
        self._replace(lifecycle)
        self._undo.callback(_shut_down, cluster)
        lifecycle.allow_implicit_start()

    def _replace(self, lifecycle: Lifecycle) -> None:
        was_isolated = lifecycle.mode is Mode.ISOLATED
        lifecycle.isolate(is_isolated=True)
        for binding in lifecycle.registrations.bindings:  # the test may also change the object directly
            saved = clone(binding.settings)
            self._undo.callback(update_in_place, binding.settings, saved)
            for value in (binding.value_at(path) for path in (one.path for one in binding.fields.values())):
                if type(value) in (list, dict, set):
                    self._undo.callback(_refill, value, value.copy())
        self._undo.callback(lifecycle.isolate, is_isolated=was_isolated)


def _refill(collection: Any, contents: Any) -> None:
    collection.clear()
    (collection.extend if isinstance(collection, list) else collection.update)(contents)


def _shut_down(cluster: blocking.Cluster) -> None:
    if cluster._lifecycle.is_running or cluster._caller.has_users:
        with contextlib.suppress(ReplikvError) if cluster._lifecycle.has_ended else contextlib.nullcontext():
            cluster.shutdown()
