"""Imports an application, reads the stored values, and finds the problems that it would have with them."""

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple, TextIO

from replikv.cli.arguments import hiding_passwords
from replikv.cli.checking.application import import_application
from replikv.cli.checking.problems import Problem, checked_keys, problems_of
from replikv.cli.checking.sources import Source, from_file, from_peer
from replikv.cli.importing.files import FORMATS, ReadOptions, open_file
from replikv.cluster.cluster import Cluster
from replikv.cluster.lowlevel import lifecycle_of
from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError, EncodingError
from replikv.live_settings.binding import Binding

__all__ = ["Result", "examine_file", "examine_peer"]

_streams: Final[list[TextIO]] = []
"""The application's output streams, kept alive because their finalizers would close files that are still in use."""


class Result(NamedTuple):
    """What a check has found."""

    checked: int
    """The number of stored values under the bound prefixes."""
    prefixes: list[str]
    problems: list[Problem]
    warnings: list[str]


def examine_peer(target: str, peer: ControlClient) -> Result:
    """Check an application against the values in a running cluster. Raises ReplikvError."""
    with _separate_output():
        clusters = import_application(target)
        return _examine(clusters, from_peer(peer, _prefixes(clusters)))


def examine_file(
    target: str,
    name: str,
    *,
    prefix: str,
    format: str | None,  # noqa: A002 - the option's name
    encoding: str | None,
    no_flatten: bool,
) -> Result:
    """Check an application against the values in a file. Raises ReplikvError."""
    if format not in (None, *FORMATS):
        raise ConfigurationError(f"--format must be one of {', '.join(FORMATS)}")
    with hiding_passwords(), open_file(name) as file, _separate_output():
        clusters = import_application(target)
        settings = [lifecycle_of(cluster).settings for cluster in clusters]
        options = ReadOptions(
            format=format,
            encoding=encoding,
            prefix=prefix,
            flatten=not no_flatten,
            key_bytes_max=max(each.key_bytes_max for each in settings),
            value_bytes_max=max(each.value_bytes_max for each in settings),
        )
        try:
            source = from_file(
                file, name, options, [lifecycle_of(cluster).registrations.bindings for cluster in clusters]
            )
        except EncodingError as exc:
            raise EncodingError(f"{'standard input' if name == '-' else name}: {exc}") from exc
        return _examine(clusters, source)


@contextlib.contextmanager
def _separate_output() -> Iterator[None]:
    """Give the application its own two streams to standard error, which it may rewrap, detach or close."""
    with contextlib.redirect_stdout(_copy(sys.stderr)), contextlib.redirect_stderr(_copy(sys.stderr)):
        _streams.extend([sys.stdout, sys.stderr])
        try:
            yield
        finally:
            for stream in sys.stdout, sys.stderr:
                _streams.append(stream)
                with contextlib.suppress(AttributeError, OSError, ValueError):
                    stream.flush()


def _copy(stream: TextIO) -> TextIO:
    try:
        return open(os.dup(stream.fileno()), "w", 1, stream.encoding, "backslashreplace", closefd=False)
    except AttributeError, OSError:  # it is None, or not a file
        return stream


def _examine(clusters: list[Cluster], source: Source) -> Result:
    problems = [problem for cluster in clusters for problem in problems_of(lifecycle_of(cluster).registrations, source)]
    keys = {key for binding in _bindings(clusters) for key in checked_keys(binding, source)}
    return Result(len(keys), _prefixes(clusters), list(dict.fromkeys(problems)), source.warnings)


def _bindings(clusters: list[Cluster]) -> list[Binding]:
    return [binding for cluster in clusters for binding in lifecycle_of(cluster).registrations.bindings]


def _prefixes(clusters: list[Cluster]) -> list[str]:
    return sorted({binding.prefix for binding in _bindings(clusters)})
