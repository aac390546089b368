"""Planted bugs in how peers join, rejoin, change address and are removed."""

from replikv.errors import RemovedError
from replikv.peer.bootstrap import rejoining
from replikv.peer.bootstrap.disk_rollback import RollbackCheck
from replikv.peer.membership import voters
from replikv.peer.membership.addresses import AddressBook
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.membership.messages import Answer
from replikv.peer.runtime import Runtime
from replikv.storage import disk
from replikv.storage.meta import remove_incarnation
from replikv.testing.simulator.patching import Patch
from replikv.transport.base import Hello
from replikv.transport.refusals import Refused
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug()
def admit_a_peer_that_has_lost_its_disk(patch: Patch) -> None:
    """Bug: a member with an empty disk votes and acknowledges entries under its old node id."""

    def replacement(self: Admission, hello: Hello) -> str | None:
        reason: str | None = original(self, hello)
        return None if reason and reason.code is Refused.INCARNATION else reason

    original = patch.set(Admission, "_refusal", replacement)
    patch.set(Admission, "is_superseded", lambda self, node_id: False)


@bug(SMALL, spares=2, changes=1, cuts_in_writes=1, loss=0.1)
@replaces(disk.DiskStorage, "draw_incarnation")
def draw_an_incarnation_at_each_start(original: Original, self: disk.DiskStorage) -> str:
    """Bug: a peer that crashed while joining restarts with a new incarnation, so the cluster does not recognize it."""
    remove_incarnation(self._filesystem, self._directory)
    return original(self)


@bug()
def send_a_newcomer_any_snapshot(patch: Patch) -> None:
    """Bug: a new member's first snapshot may predate the entry that adds the member."""
    original: Original = patch.set(
        Runtime, "send_first_snapshot", lambda self, channel, node_id, index: original(self, channel, node_id, 1)
    )


@bug()
def dial_only_recorded_addresses(patch: Patch) -> None:
    """Bug: peers dial only the addresses recorded in the membership, and not those in their startup arguments.

    If all members change address, they can no longer find each other.
    """
    patch.set(AddressBook, "dial_discovered", lambda self, hello: None)


@bug()
def overlook_an_old_disk(patch: Patch) -> None:
    """Bug: a peer does not notice that it has lost entries that it acknowledged."""
    patch.set(RollbackCheck, "inspect", lambda self, message: None)


@bug()
def end_after_a_removal_for_silence(patch: Patch) -> None:
    """Bug: a member that was removed only because it was partitioned exits instead of rejoining."""
    patch.set(rejoining, "decide_on_removal", lambda situation, reason, message: RemovedError(message))


@bug()
def run_on_after_a_removal(patch: Patch) -> None:
    """Bug: a removed peer neither exits nor rejoins."""
    patch.set(rejoining, "decide_on_removal", lambda situation, reason, message: None)


@bug()
def remove_members_with_disks_unasked(patch: Patch) -> None:
    """Bug: a disk-backed member is removed for being unresponsive, even though the settings do not allow this."""
    patch.set(voters, "removal_after_s", lambda settings, kind: 2 * settings.election_timeout_s)


@bug()
def remove_one_of_three_voters(patch: Patch) -> None:
    """Bug: a disk-backed voter is removed for being unresponsive, even though this leaves only two voters."""
    patch.set(voters, "VOTERS_MIN", 1)


@bug()
@replaces(MembershipChanges, "_wait_final")
async def confirm_a_change_when_it_is_proposed(
    original: Original, self: MembershipChanges, index: int, term: int
) -> Answer:
    """Bug: a removal is confirmed before it is committed."""
    return self._accepted()
