"""``lead`` logs the exception that stops it, because it often runs in a task that nobody awaits."""

import pytest
from support.api_drivers import Asyncio, Threads, Trio, driving

from replikv import ClusterClosedError, LeaseExpiredError


@pytest.mark.parametrize("kind", [Trio, Asyncio, Threads])
@pytest.mark.parametrize(
    ("error", "is_logged"),
    [
        (ConnectionError("the feed is down"), True),
        (LeaseExpiredError("a different lease"), True),
        (ExceptionGroup("tasks", [ClusterClosedError(), ValueError()]), True),
        (ClusterClosedError(), False),
        (ExceptionGroup("tasks", [ClusterClosedError()]), False),
    ],
)
async def test_an_error_is_raised_and_logged_unless_the_cluster_has_closed(caplog, kind, error, is_logged):
    def fail():
        raise error

    async with driving(kind) as driver:
        cluster = (await driver.hold(lambda: kind.package.Cluster("a"))).value
        with pytest.raises(type(error)):
            await driver.call(lambda: cluster.lead("feed", fail))
    assert is_logged == caplog.text.count("lead failed")
    assert is_logged == (type(error).__name__ in caplog.text)
