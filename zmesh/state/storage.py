"""What shared state needs from a node's home directory. A node imports this module without loading the stores."""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from zmesh.base.sqlite.files import JournalLoss
from zmesh.security.crypto.certificates import Identity
from zmesh.security.node_identities import StateFiles

# The stores are loaded only on first use (see ``zmesh/state/lazy_start.py``).
if TYPE_CHECKING:
    from zmesh.state.protocol.crdt import Shard
    from zmesh.state.strong.disk import ReplicaStorage
    from zmesh.state.weak.disk import ShardsStorage


class StoppedStore(NamedTuple):
    """The contents of a stopped node's weak store."""

    # The node's last run has left these contents.
    incarnation: int
    shards: Mapping[int, Shard]
    # Opening the file has found and repaired this damage, so its own node will not see it.
    losses: list[JournalLoss]


class StateStorage(NamedTuple):
    """The storage of one node's shared state. Its files need not exist yet."""

    weak: ShardsStorage  # The CRDTs are stored here.
    strong: ReplicaStorage  # The Raft replica is stored here.

    @classmethod
    def of(cls, files: StateFiles) -> StateStorage:
        """The storage in these files."""
        from zmesh.state.strong.disk import ReplicaFileStorage
        from zmesh.state.weak.disk import StoredShards

        return cls(StoredShards(files.weak), ReplicaFileStorage(files.strong))

    def read_weak(self, node_id: str, incarnation: int) -> StoppedStore:
        """Load the weak store of a stopped node, which must not start meanwhile. Blocks. Raises ``JournalError``."""
        losses: list[JournalLoss] = []
        disk = self.weak.open(node_id, operator.call, losses.append)
        disk.close()
        return StoppedStore(incarnation, disk.shards, losses)


class VoterMemory(NamedTuple):
    """Saves the names of the mesh's Raft voters on the local disk, for nodes that start while no member is up."""

    # Both functions raise ``KeystoreError``.
    load: Callable[[], Sequence[str]]
    save: Callable[[Sequence[str]], Awaitable[None]]


class NodeFiles(Protocol):
    """What the directories of a home say about its nodes. The methods block, and may raise ``KeystoreError``."""

    def identity_of(self, name: str) -> Identity | None:
        """Read a node's keys, if this home has them."""

    def has_released_name(self, name: str) -> bool:
        """Whether a node's last program has ended normally: it neither runs nor has crashed."""


class StateHome(Protocol):
    """The parts of a node's home directory that shared state uses."""

    @property
    def identity(self) -> Identity:
        """The node's name, keys and certificate."""

    @property
    def state(self) -> StateStorage | None:
        """The storage of the shared state; None if it is not stored."""

    @property
    def machine(self) -> NodeFiles | None:
        """The directories of the home's nodes; None if it keeps none."""

    @property
    def is_revived(self) -> bool:
        """Whether another node runs this stopped node, to hand its data over."""

    @property
    def voters(self) -> VoterMemory:
        """The voters of the Raft store, as a node of this machine last knew them."""

    def raft_group_and_founder(self) -> tuple[bytes, str]:
        """The id of the Raft group, and the name of its founding node. Raises ``KeystoreError``. Blocks."""

    def is_alone(self) -> bool:
        """Whether no other machine has ever joined the mesh."""

    def has_authority(self) -> bool:
        """Whether this machine has the root CA key."""
