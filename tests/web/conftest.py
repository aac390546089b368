"""A peer and its status page, for all tests of a module."""

import pytest
from pages import running, served


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """The directory of the peer that most tests share."""
    return tmp_path_factory.mktemp("page") / "a"


@pytest.fixture(scope="module")
def cluster(directory):
    """The peer."""
    with running(directory) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def address(cluster, directory):
    """The page of that peer, with which keys can be changed."""
    with served(directory, "--write") as address:
        yield address
