"""Planted bugs in bootstrap and cluster identity."""

from collections.abc import Sequence

from replikv.peer.bootstrap.expect import ExpectBootstrap
from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.initial_members import initial_membership
from replikv.peer.network import connections
from replikv.raft.membership import Membership
from replikv.testing.simulator.patching import Patch
from replikv.transport.base import Hello
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug()
def found_without_asking(patch: Patch) -> None:
    """Bug: peers with no data elect a leader immediately, even though another member may have data."""
    patch.set(StaticBootstrap, "can_start", property(lambda self: True))


@bug()
def found_without_a_missing_member(patch: Patch) -> None:
    """Bug: after a timeout, a majority of members with no data bootstraps a cluster, even when ``join=`` is set."""
    original: Original = patch.set(
        StaticBootstrap, "__init__", lambda *arguments, waits_for_all: original(*arguments, waits_for_all=False)
    )


@bug(SMALL, start="expect", peers=2, spares=1, disaster="majority", chaos_s=1)
def found_while_an_address_is_silent(patch: Patch) -> None:
    """Bug: with ``expect=``, bootstrap proceeds once enough processes respond, even if a listed address is silent."""
    original: Original = patch.set(
        ExpectBootstrap, "_try_bootstrap", lambda self, hellos, silent: original(self, hellos, [])
    )


@bug()
@replaces(ExpectBootstrap, "_try_bootstrap")
def found_with_any_that_are_enough(
    original: Original, self: ExpectBootstrap, hellos: Sequence[Hello], silent: Sequence[str]
) -> Membership | None:
    """Bug: each process bootstraps with the first peers that respond, without agreeing on the initial members."""
    found = [*dict.fromkeys((one.node_id, one.address, one.incarnation) for one in (self.hello(), *hellos))]
    return initial_membership(found[: self._expect]) if len(found) >= self._expect else None


@bug()
def take_equal_arguments_for_one_cluster(patch: Patch) -> None:
    """Bug: a peer trusts the members of a different cluster that was bootstrapped with the same node ids."""
    patch.set(Admission, "recognizes", lambda self, hello: True)


@bug(SMALL, disaster="copied", chaos_s=1)
def let_a_copy_run(patch: Patch) -> None:
    """Bug: a process started on a cloned data directory participates in the cluster alongside the original process."""
    patch.set(connections, "is_copy", lambda *arguments: False)
