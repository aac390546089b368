"""What the leader proposes by itself for all replicas: newer versions of the commands, and limits.

Rules:

1. A version takes effect when *every* member knows it. Each member sends the versions that it knows in its attributes.
   A member with a lower version, or without a version in its attributes, blocks the upgrade.
   While a member knows only version 0, nothing is proposed at all: that member would know neither an UPGRADE of the
   machine alone, nor the snapshots that follow one.
2. A member that has never sent attributes blocks an upgrade, but not the first one: a new cluster is usable before all
   of its founding members have started. If such a member starts with too old a program, it stops at the UPGRADE.
3. The limits are those in the settings of the leader. It proposes them once per term, if other limits are in force.
4. The leader proposes nothing before its replica has applied the entries of earlier terms: until then it does not know
   which versions and limits are in force.
5. A version above ``DEFAULT_VERSION`` takes effect only when a member asks for it.

An UPGRADE never lowers a version, and both commands may be repeated. So they belong to no session, and a lost one is
proposed again at the next tick or by the next leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from replikv.machine.cluster_settings import DEFAULT_VERSION, Limits, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.machine.replica import Replica
from replikv.peer.membership.admission import ANNOUNCEMENT_PREFIX, COMMANDS, GRANTED, MACHINE, Admission
from replikv.process.logs import get_logger
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.node import RawNode
from replikv.settings import Settings
from replikv.transport.base import Hello
from replikv.transport.refusals import Refused

__all__ = ["NEEDS_COMMANDS", "ClusterSettingsKeeper", "limits_of", "versions_in"]

NEEDS_COMMANDS: Final = "needs-commands"
"""The word by which a member asks for the newest version of the commands."""

_FIRST: Final = Versions(0, 0)


def versions_in(attributes: Mapping[str, str]) -> Versions | None:
    """The versions that a member with these attributes knows; None if it has never sent attributes."""
    if not attributes.keys() - GRANTED:
        return None
    return Versions(_number(attributes.get(COMMANDS, "")), _number(attributes.get(MACHINE, "")))


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else 0


def limits_of(settings: Settings) -> Limits:
    """The limits that a leader with these settings asks for."""
    return Limits(
        state_bytes=settings.state_bytes_max,
        keys=settings.keys_max,
        leases=settings.leases_max,
        sessions=settings.sessions_max,
        operations=settings.operations_per_command_max,
    )


class ClusterSettingsKeeper:
    """Compares versions and limits with those in force; proposes new ones while this peer leads."""

    def __init__(self, settings: Settings, node: RawNode, replica: Replica, admission: Admission) -> None:
        self._limits = limits_of(settings)
        self._node = node
        self._replica = replica
        self._admission = admission
        # (term, tick) of the last look: one look per tick is enough, but a new leader looks at once.
        self._last_check = (0, 0)
        # The term in which the limits were proposed; the term and the versions of the last UPGRADE.
        self._limits_proposed = 0
        self._upgrade_proposed: tuple[int, Versions] = (0, _FIRST)
        self._log = get_logger("settings", node=node.raft.id)

    def propose_due(self, ticks: int) -> None:
        """Propose the commands that are due. Called in each turn of a leader, before other proposals."""
        term = self._node.raft.term
        this_check = (term, ticks)
        if self._last_check == this_check or not self._caught_up():
            return
        self._last_check = this_check
        now = self._replica.cluster_settings.versions
        wanted = now if now.covers(self._replica.supported_versions) else now.raised(self._known_by_all())
        upgrade = wanted != now and self._upgrade_proposed != (term, wanted)
        # Limits take effect only after an UPGRADE, which may be in the same proposal.
        limits = (
            wanted.commands > 0
            and self._replica.cluster_settings.limits != self._limits
            and self._limits_proposed != term
        )
        payloads = [encode_upgrade(wanted)] if upgrade else []
        if limits:
            payloads.append(encode_set_limits(self._limits))
        if not payloads:
            return
        try:
            self._node.propose(
                pack_commands(Envelope(CommandKind.CLUSTER, 0, 0, 0, payload).encode() for payload in payloads)
            )
        except ProposalDroppedError:
            return  # proposed again at the next tick
        if limits:
            self._limits_proposed = term
        if upgrade:
            self._upgrade_proposed = (term, wanted)
            self._log.info("upgrade proposed", commands=wanted.commands, machine=wanted.machine)

    def _caught_up(self) -> bool:
        """Whether all entries that are not applied yet are of this term."""
        raft = self._node.raft
        applied = raft.log.applied
        return applied == raft.log.last_index() or raft.log.term(applied + 1) == raft.term

    def _wanted(self) -> Versions:
        """The versions that are to take effect if all members know them."""
        known = self._replica.supported_versions
        if any(
            ANNOUNCEMENT_PREFIX + NEEDS_COMMANDS in record.attributes
            for record in self._admission.membership.members.values()
        ):
            return known
        return known.capped(Versions(DEFAULT_VERSION, known.machine))

    def _known_by_all(self) -> Versions:
        known = self._wanted()
        first = self._replica.cluster_settings.versions == _FIRST
        for versions in self._announced().values():
            if versions is not None:
                known = known.capped(versions)
            elif not first:
                return _FIRST
        return known if known.commands else _FIRST

    def _announced(self) -> dict[str, Versions | None]:
        """The versions that each other member sent last; None for a member that has never sent attributes."""
        admission = self._admission
        return {
            node_id: versions_in(admission.attributes_of(node_id))
            for node_id in admission.membership.members
            if node_id != self._node.raft.id
        }

    def too_old(self, attributes: Mapping[str, str]) -> str | None:
        """Why a joining peer with these attributes would stop at once; None if it knows all versions in use."""
        versions, now = versions_in(attributes) or _FIRST, self._replica.cluster_settings.versions
        if versions.commands < now.commands:
            return (
                f"the cluster uses version {now.commands} of replikv's commands, and the new peer knows"
                f" {versions.commands}: start it with the program that the others run"
            )
        if versions.machine < now.machine:
            return (
                f"the cluster uses version {now.machine} of its StateMachine, and the newcomer has"
                f" {versions.machine or 'none'}: start it with the program that the others run, and the machine= of the"
                " others"
            )
        return None

    def machine_missing(self, hello: Hello) -> str | None:
        """Why a member with these attributes is rejected; None if it has a StateMachine, or needs none.

        A peer without the machine does not always stop by itself: older versions skip commands of the machine, and
        their snapshots lack its state.
        """
        versions = versions_in(hello.attributes)
        machine = self._replica.cluster_settings.versions.machine
        if versions is None or versions.machine or not machine or hello.node_id not in self._admission.membership.ids:
            return None
        return (
            f"{Refused.MACHINE}: the cluster uses version {machine} of its StateMachine, and {hello.node_id!r} has"
            " none: start it with the machine= of the others; its data on disk is undamaged"
        )

    def blocking_members(self) -> dict[str, str]:
        """Members that block a version that this peer knows: node id -> the reason. For the doctor, on any peer."""
        known, now = self._wanted(), self._replica.cluster_settings.versions
        if now.covers(known):
            return {}
        reasons = {}
        for node_id, versions in self._announced().items():
            if versions is None and now != _FIRST:
                reasons[node_id] = "has never announced its versions: start it once, or remove it"
            elif versions is not None and versions.commands < known.commands > now.commands:
                reasons[node_id] = (
                    f"knows commands of version {versions.commands} only: restart it with a newer replikv"
                )
            elif versions is not None and versions.machine < known.machine > now.machine:
                reasons[node_id] = (
                    f"has a StateMachine of version {versions.machine}: restart it with the newer program"
                    if versions.machine
                    else "has no StateMachine: start it with the machine= of the others"
                )
        return reasons
