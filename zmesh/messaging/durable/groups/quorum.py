"""``GroupQuorum``: whether a node sees enough of its mesh to know all durable groups (docs/spec/07-durable.md).

A publisher must store a copy of each event for every durable group, even one without a running member. It learns the
groups from the *keepers*, the nodes that pass on the *directory*, which is the list of all durable queue groups. A
publisher that is cut off from the keepers could miss a group. A node that sees enough of the mesh *has a quorum*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple, Protocol

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import NodeStatus
from zmesh.errors import KeystoreError
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import Verifier, is_ephemeral
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.rulings_file import Rulings


class QuorumHome(Protocol):
    """Access to the node's files, as far as it is needed here. All methods raise ``KeystoreError``."""

    def is_alone(self) -> bool:
        """Whether the mesh was created on this machine, and no other machine has joined it. This does blocking I/O."""

    def has_authority(self) -> bool: ...

    def open_rulings(self) -> Rulings: ...

    def load_quorum(self) -> bytes:
        """What ``save_quorum`` has stored, or nothing."""

    async def save_quorum(self, data: bytes) -> None:
        """Store a few bytes for the node's next start. Does nothing for a client."""


class KnownMesh(Struct, frozen=True):
    """What a node remembers of the mesh from the last time it had a quorum. This is stored across restarts."""

    # The mesh had this many permanent machines. ``names`` may list fewer, because a stored value may lack that field.
    machines: int = 0
    names: tuple[str, ...] = ()
    # These machines each ran a keeper, and had a copy of the directory.
    keepers: tuple[str, ...] = ()
    # The quorum was lost at this wall-clock time. The value is 0 while the node has a quorum.
    lost_ms: int = 0
    is_abandoned: bool = False  # All other machines have stayed away for so long that none is expected.

    def among(self, members: set[str]) -> KnownMesh:
        """Return a copy that leaves out the machines that are not in ``members``."""
        names = tuple(name for name in self.names if name in members)
        keepers = tuple(name for name in self.keepers if name in members)
        unnamed_machines = self.machines - len(self.names)
        machines = min(unnamed_machines + len(names), len(members))
        return replace(self, machines=machines, names=names, keepers=keepers)


class _MachineCensus(NamedTuple):
    """The permanent machines that the registry lists now."""

    # Machines that have just left are included. They count after a restart: the whole mesh may be shutting down.
    names: tuple[str, ...]
    up: set[str]
    silent: set[str]  # These are not up, and have not said that they leave.
    up_with_directory: set[str]
    is_any_copy_up: bool  # Here, a copy of the directory on an ephemeral machine counts too.

    def has_most_of(self, known: KnownMesh) -> bool:
        """Whether more than half as many machines are up as were remembered, including most remembered keepers."""
        has_majority = 2 * len(self.up) > known.machines
        keepers_up = self.up_with_directory.intersection(known.keepers)
        has_keepers = not known.keepers or 2 * len(keepers_up) > len(known.keepers)
        return has_majority and has_keepers


def _take_census(registry: Registry) -> _MachineCensus:
    nodes = [node for node in registry.table.nodes.values() if not node.record.client]
    permanent = [node for node in nodes if not is_ephemeral(node.record.certificate)]
    active = [node.record for node in permanent if node.liveness is NodeStatus.ACTIVE and not node.has_left]
    up = {machine_of(record.node_id) for record in active}
    return _MachineCensus(
        names=tuple(sorted({machine_of(node.record.node_id) for node in permanent})),
        up=up,
        silent={machine_of(node.record.node_id) for node in permanent if not node.has_left} - up,
        up_with_directory={machine_of(record.node_id) for record in active if record.has_durable_groups},
        is_any_copy_up=any(node.record.has_durable_groups and node.liveness is NodeStatus.ACTIVE for node in nodes),
    )


class AdmittedMachines:
    """The permanent machines that the authority's rulings admit. They are read only while the quorum is lost."""

    def __init__(self, home: QuorumHome, node_id: str) -> None:
        self._home = home
        self._node_id = node_id
        self.machine_names: set[str] | None = None  # None means that they are not known.
        self._digest_at_last_read = 0

    @cached_property
    def _rulings(self) -> Rulings:
        return self._home.open_rulings()

    def refresh(self) -> bool:
        """Read the names if the rulings have changed. Returns whether they were read."""
        with suppress(KeystoreError):  # The control plane reports damaged files.
            was_reloaded = self._rulings.refresh()
            if was_reloaded or self._digest_at_last_read != self._rulings.digest:
                self._read()
                return True
        return False

    def _read(self) -> None:
        self._digest_at_last_read = self._rulings.digest
        certificates = self._rulings.members()
        mesh_id, authority_public = self._rulings.mesh
        verifier = Verifier(mesh_id, authority_public, self._rulings)
        # A machine that has joined a mesh, but has met no other one yet, knows nothing about the members.
        other_machines = certificates.keys() - {machine_of(self._node_id)}
        if other_machines or (certificates and self._home.has_authority()):
            self.machine_names = {name for name, chain in certificates.items() if not verifier.revocation_of(chain)}

    def forget(self) -> None:
        self.machine_names = None
        self._digest_at_last_read = 0


class GroupQuorum:
    """Decides whether durable groups may exist that this node cannot learn of. Used on the loop's thread.

    A running node loses its quorum when half of the machines are silent, or no copy of the directory is up. The
    registry forgets silent nodes, and is empty after a restart, so the node stores what it has last seen. It restarts
    without a quorum, and regains one when most of those machines and most of those keepers are up. That memory may be
    outdated, so the word of a keeper that has a quorum also counts. After ``absence_s``, the node stops waiting.

    For example, a node remembers five machines, and restarts in a partition with two. Its registry shows no silent
    machine, but two of five are too few. It regains its quorum when a third appears, if most keepers are among them.

    Only permanent machines count, and only until they are forgotten or revoked, because the others do not return.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry, home: QuorumHome, absence_s: float) -> None:
        self._runtime = runtime
        self._registry = registry
        self._home = home
        self._absence_ms = absence_s * 1000
        self._known = KnownMesh()
        with suppress(KeystoreError, DecodeError):  # Like a new node, this one then relies on the keepers.
            self._known = json.decode(home.load_quorum(), type=KnownMesh)
        self._saved = self._known
        self._saving = asyncio.Lock()
        self.admitted = AdmittedMachines(home, runtime.node_id)
        # This is true if an earlier run saw the whole mesh, or gave up on the rest. A node that remembers no keepers
        # may have seen only a part of the mesh, and must first ask some.
        self.remembers_whole_mesh = bool(self._known.keepers) or self._known.is_abandoned
        remembers_mesh = self._known != KnownMesh()
        if remembers_mesh:
            self._mark_lost()

    @property
    def is_lost(self) -> bool:
        return bool(self._known.lost_ms)

    @property
    def is_overdue(self) -> bool:
        """Whether the quorum has been lost for longer than ``absence_s``, not counting jumps of the clock."""
        if not self.is_lost:
            return False
        skipped_ms = self._runtime.clock_steps.skipped_ms(self._absence_ms)
        return self._runtime.wall_ms() - self._known.lost_ms - skipped_ms > self._absence_ms

    def _mark_lost(self) -> None:
        self._known = replace(self._known, lost_ms=self._known.lost_ms or self._runtime.wall_ms())

    def expect_another_machine(self) -> None:
        """Call this if the node has not met the nodes that it expected at its start."""
        with suppress(KeystoreError):
            if self._known.is_abandoned or self._home.is_alone():
                return
        # Expect one permanent machine other than this one. This machine adds to the count only if it is permanent.
        least = 1 if is_ephemeral(self._registry.certificate_of(self._runtime.node_id)) else 2
        self._known = replace(self._known, machines=max(self._known.machines, least))
        self._mark_lost()

    def give_up(self) -> None:
        """Regard the absent machines as gone for good."""
        self._known = KnownMesh(is_abandoned=True)
        reason = (
            "this node has been cut off for durable_absence_s, and now regards the absent machines as gone. Durable "
            "queue groups that only they know get none of its events so far: start those groups' subscribers again"
        )
        self._runtime.incidents.report(IncidentKind.GROUPS_CUT_OFF, source="", reason=reason, always=True)

    def update(self, keepers: Iterable[str], *, is_confirmed: bool) -> None:
        """Decide from the registry whether the quorum is lost or regained, and update the remembered mesh.

        ``keepers`` are the current keepers' node ids. ``is_confirmed`` says that one has just reported a quorum.
        """
        census = _take_census(self._registry)
        known = self._known if self.admitted.machine_names is None else self._known.among(self.admitted.machine_names)
        may_regain = is_confirmed or census.has_most_of(known)
        if self.is_lost and not may_regain:
            return

        is_half_silent = len(census.silent) >= max(len(census.up), 1)
        are_all_copies_down = known.keepers and not census.is_any_copy_up
        if is_half_silent or are_all_copies_down:
            # The remembered mesh must not shrink now, or a minority could pass for a majority.
            if len(census.names) >= known.machines:
                self._known = replace(known, machines=len(census.names), names=census.names)
            self._mark_lost()
            return

        # The node has a quorum, so what it sees now replaces what it remembered.
        self._known = KnownMesh(
            machines=len(census.names),
            names=census.names,
            keepers=tuple(sorted(census.up_with_directory.intersection(map(machine_of, keepers)))),
            lost_ms=0,
            is_abandoned=known.is_abandoned and len(census.up) <= 1,
        )
        self.admitted.forget()

    def save_soon(self, *, may_be_in_minority: bool) -> None:
        """Store the remembered mesh in the background, if it has changed.

        A new node that may have joined a minority leaves out the keepers, so that it asks again after a restart.
        """
        known = replace(self._known, keepers=()) if may_be_in_minority else self._known
        if self._saved != known:
            self._saved = known
            self._runtime.tasks.spawn(self._save())

    async def _save(self) -> None:
        try:
            async with self._saving:
                await self._home.save_quorum(json.encode(self._saved))
        except KeystoreError as error:
            reason = f"could not store which machines know the durable queue groups: {error}"
            self._runtime.incidents.report(IncidentKind.ADDRESSES_NOT_STORED, source="durable groups", reason=reason)
