"""Listen addresses that are in use or not yet in DNS, and where the secret comes from."""

import errno
import socket
from collections.abc import Iterator

import pytest
import structlog.testing
import trio

from replikv import AddressError, Cluster, ConfigurationError, ReplikvError, Settings, TcpTransport
from replikv.demo.ports import HOST, free_ports
from replikv.transport.addresses import Address
from replikv.transport.authentication import SECRET_VARIABLE
from replikv.transport.binding import is_exposed, listen_failure, may_succeed_later

QUICK = Settings(reconnect_delay_s=0.01, reconnect_delay_max_s=0.05)
SECRET = "a secret for this test only"


class LateNames(trio.abc.HostnameResolver):
    """A resolver that knows no name at first. Later it resolves every name to this machine."""

    def __init__(self) -> None:
        self.known = False
        self.asked = trio.Event()

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        await trio.lowlevel.checkpoint()
        self.asked.set()
        if not self.known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (HOST, port))]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@pytest.fixture
async def names() -> LateNames:
    resolver = LateNames()
    trio.socket.set_custom_hostname_resolver(resolver)  # applies only to the run of this test
    return resolver


async def wait_open(cluster: Cluster) -> str:
    """Wait until the cluster can be used. Returns its leader."""
    while not cluster.is_leader:  # noqa: ASYNC110  # nothing to wait on
        await trio.sleep(0.01)
    return await cluster.wait_leader()


# -- addresses that cannot be bound ------------------------------------------------------------------------------------


async def test_a_port_in_use_raises_address_error(autojump_clock: trio.abc.Clock) -> None:
    """The error is also an OSError, and includes the address and a remedy."""
    (port,) = free_ports(1)
    with socket.create_server((HOST, port)), pytest.raises(AddressError) as caught:
        async with Cluster("a", address=f"{HOST}:{port}"):
            pass
    assert isinstance(caught.value, ReplikvError)
    assert isinstance(caught.value, OSError)
    assert errno.EADDRINUSE == caught.value.errno
    assert f"cannot listen on {HOST}:{port}: the port is taken" in str(caught.value)
    assert "give this peer a different port" in str(caught.value)


async def test_binding_a_busy_port_is_retried() -> None:
    """The peer's previous process may hold the port a moment longer."""
    (port,) = free_ports(1)
    cluster = Cluster("a", address=f"{HOST}:{port}", settings=QUICK)
    with trio.fail_after(10), structlog.testing.capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            with socket.create_server((HOST, port)):
                nursery.start_soon(cluster.run)
                while not any(line["event"] == "waiting for the own address" for line in logs):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            assert "a" == await wait_open(cluster)
            await cluster.shutdown()


async def test_a_peer_waits_until_its_host_name_resolves(names: LateNames) -> None:
    """Meanwhile it reports the problem in the log and in ``doctor()``."""
    (port,) = free_ports(1)
    cluster = Cluster("a", address=f"app-0.app.svc:{port}", settings=QUICK)
    with trio.fail_after(10), structlog.testing.capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.run)
            await names.asked.wait()
            await trio.sleep(0.2)
            (told,) = cluster.doctor()
            names.known = True
            await wait_open(cluster)
            assert not any("cannot listen" in reason for reason in cluster.doctor())
            await cluster.shutdown()
    assert f"a cannot listen on app-0.app.svc:{port}: the name app-0.app.svc cannot be resolved" in told
    warnings = [line["event"] for line in logs if line["log_level"] == "warning"]
    assert ["waiting for the own address", "the own address can be bound"] == warnings


async def test_waiting_for_the_host_name_can_be_cancelled(names: LateNames) -> None:
    with trio.move_on_after(0.2) as scope:
        async with Cluster("a", address="typing-eror:7001", settings=QUICK):
            raise AssertionError("nobody may come here")
    assert scope.cancelled_caught


@pytest.mark.parametrize(
    ("host", "error", "mends", "words"),
    [
        ("db1", socket.gaierror(socket.EAI_NONAME, "unknown"), True, "the name db1 cannot be resolved"),
        ("db1", OSError(errno.EADDRNOTAVAIL, "no"), True, "this host does not have that address"),
        ("10.0.0.1", OSError(errno.EADDRNOTAVAIL, "no"), False, "set listen= to one of this host's addresses"),
        ("db1", OSError(errno.EADDRINUSE, "taken"), False, "the port is taken"),
        ("db1", OSError(errno.EACCES, "denied"), False, "choose a port from 1024 up"),
        ("db1", OSError(errno.EMFILE, "Too many open files"), False, "Too many open files"),
    ],
)
def test_only_host_name_failures_may_succeed_later(host: str, error: OSError, mends: bool, words: str) -> None:
    """A host name may resolve differently later, whereas another host's IP address is a configuration error."""
    address = Address(host, 80)
    failure = AddressError(error.errno, listen_failure(address, error))
    failure.__cause__ = error
    assert words in str(failure)
    assert mends == may_succeed_later(address, failure)


# -- protection --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hosts", "exposed"),
    [
        (["127.0.0.1"], False),
        (["127.0.0.1", "::1"], False),
        (["::ffff:127.0.0.1"], False),
        (["127.0.0.1", "10.0.0.1"], True),
        (["0.0.0.0"], True),
        (["::"], True),
        (["fe80::1%eth0"], True),
    ],
)
def test_only_loopback_addresses_count_as_local(hosts: list[str], exposed: bool) -> None:
    """Other hosts can reach every address except loopback."""
    assert exposed == is_exposed(hosts)


@pytest.fixture
def variable(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    monkeypatch.delenv(SECRET_VARIABLE, raising=False)
    return monkeypatch


async def meet(*clusters: Cluster, within_s: float) -> bool:
    """Whether the peers elect a leader within this time."""
    with trio.move_on_after(within_s):
        async with trio.open_nursery() as nursery:
            for cluster in clusters:
                await nursery.start(cluster.run)
            await clusters[0].wait_leader()
            for cluster in clusters:
                await cluster.shutdown()
            return True
    return False


async def test_the_secret_can_come_from_an_argument_or_the_environment(variable: pytest.MonkeyPatch) -> None:
    """``secret=`` and REPLIKV_SECRET are equivalent. An explicit transport with a secret takes precedence over the
    variable.
    """
    settings = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, reconnect_delay_max_s=0.1)

    def members() -> dict[str, str]:
        return {node_id: f"{HOST}:{port}" for node_id, port in zip("ab", free_ports(2), strict=True)}

    both = members()
    a = Cluster("a", members=both, settings=settings, secret=SECRET)
    variable.setenv(SECRET_VARIABLE, f"{SECRET}\n")
    assert await meet(a, Cluster("b", members=both, settings=settings), within_s=30)
    both = members()
    a = Cluster("a", members=both, settings=settings)
    other = TcpTransport(secret="another secret than the variable's")
    assert not await meet(a, Cluster("b", members=both, settings=settings, transport=other), within_s=2)


def test_an_invalid_secret_raises_at_once(variable: pytest.MonkeyPatch) -> None:
    """This includes an empty variable, because any process could join a cluster that has no secret."""
    with pytest.raises(ConfigurationError, match="secret has 5 bytes"):
        Cluster("a", secret="short")
    with pytest.raises(ConfigurationError, match="cannot be combined"):
        Cluster("a", secret=SECRET, transport=TcpTransport())
    for text in ("", "\n"):
        variable.setenv(SECRET_VARIABLE, text)
        with pytest.raises(ConfigurationError, match="REPLIKV_SECRET is set, but empty"):
            Cluster("a")
    variable.setenv(SECRET_VARIABLE, "short")
    with pytest.raises(ConfigurationError, match="REPLIKV_SECRET: secret has 5 bytes"):
        Cluster("a")
