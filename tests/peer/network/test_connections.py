"""How a peer handles incoming connections and channels."""

import pytest
import trio

from replikv.peer.config import PeerConfig
from replikv.peer.network.connections import Connections
from replikv.peer.supervisor import Supervisor
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.storage.memory import VolatileStorage
from replikv.transport.base import Channel, Hello
from replikv.transport.tcp import TcpTransport

SETTINGS = Settings()


class OneFrame(Channel):
    """A channel on which the other side sends one frame at most, and then nothing."""

    def __init__(self, frame: bytes | None) -> None:
        self._frame = frame

    async def send(self, frame: bytes) -> None:
        raise AssertionError("nothing was asked")

    async def receive(self) -> bytes:
        frame, self._frame = self._frame, None
        if frame is None:
            await trio.sleep_forever()
        return frame

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


def connections() -> Connections:
    """Those of peer a, which has a member b and is not running."""
    storage = VolatileStorage()
    members = Membership.of_voters({"a": "127.0.0.1:7001", "b": "127.0.0.1:7002"})
    identity = Identity("cluster", "a", "a1", "127.0.0.1:7001", "127.0.0.1:7001")
    storage.initialize(identity, SnapshotMetadata(0, 0, members))
    return Supervisor(storage, TcpTransport(), PeerConfig(settings=SETTINGS, listen="127.0.0.1:7001")).connections


@pytest.mark.parametrize(("address", "admitted"), [("127.0.0.1:7002", True), ("", True), ("no port", False)])
async def test_a_peer_whose_address_is_invalid_is_refused(address: str, admitted: bool) -> None:
    """No member could dial it. A hello without an address is accepted."""
    hello = Hello(cluster_id="cluster", node_id="b", incarnation="b1", address=address, attributes={"version": "0.7.0"})
    reason = connections().admit(hello)
    assert admitted == (reason is None)
    assert admitted or "the address of 'b' cannot be dialed" in str(reason)


@pytest.mark.parametrize(("frame", "after_s"), [(None, SETTINGS.connect_timeout_s), (b"\xff no frame", 0.0)])
async def test_a_channel_without_a_valid_request_is_closed(
    autojump_clock: trio.abc.Clock, frame: bytes | None, after_s: float
) -> None:
    """It is closed immediately if its first frame is malformed, and after ``connect_timeout_s`` if no frame arrives."""
    began = trio.current_time()
    await connections().serve_channel("b", OneFrame(frame))
    assert after_s == pytest.approx(trio.current_time() - began)
