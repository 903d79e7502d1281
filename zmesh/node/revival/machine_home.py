"""The interface between a node and the directories of its siblings, the other nodes of its machine."""

from __future__ import annotations

from collections.abc import Collection, Container, Hashable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from msgspec import Struct, field

from zmesh.base.config import NetworkConfig
from zmesh.base.incidents import Incident
from zmesh.messaging.durable.siblings.stopped import IndexedAgents
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.messaging.durable.siblings.unsent import OutboxIndex
from zmesh.messaging.protocol.control_codec import MessageReport
from zmesh.security.crypto.certificates import Identity
from zmesh.security.node_identities import NameUse
from zmesh.state.storage import StoppedStore


class NodeDirectory(NamedTuple):
    """What a node's directory reveals without opening its databases."""

    name: str
    use: NameUse
    has_state: bool = False
    # The number of its last run, or 0 if that cannot be read. It is read only if the node has state.
    incarnation: int = 0
    # The node that has merged the state of that run, if any has.
    merged_by: str | None = None
    # A value that changes with its journal of durable messages, or None if it has no journal.
    journal_version: Hashable = None
    # Why the directory cannot be read.
    error: str = ""


class Revival(Struct, eq=False):
    """One run of a stopped node. Two threads share this object, and each field has only one writer."""

    name: str
    config: NetworkConfig
    # Without its journal, the node neither loads nor delivers its durable messages.
    has_journal: bool
    # If this names any nodes, the revived node waits only for them, and not for silent peers.
    responsive_peers: tuple[str, ...] = ()
    # A node that does not open its journal saves this as its index, if the journal has been read.
    outbox_index: OutboxIndex | None = None

    # The reviving node writes these fields.
    must_move_shards: bool = False
    must_stop: bool = False
    # It stops only to make room for another node, so its next run needs no backoff.
    has_used_its_turn: bool = False

    # The revived node writes these fields.
    has_met_peers: bool = False
    summary: JournalSummary | None = None
    incidents: list[Incident] = field(default_factory=list)


class MachineHome(Protocol):
    """A node's access to the other nodes in its home directory. All methods may raise ``KeystoreError``."""

    def is_only_node(self) -> bool:
        """Whether no other node of this home directory runs, apart from revived ones. Blocks."""

    def scan(self, skipped: Container[str], *, whole_home: bool, also: Collection[str] = ()) -> list[NodeDirectory]:
        """Describe the siblings that have data, except the ``skipped`` ones. Blocks.

        A home can have further certified names, such as "planner" beside "reporter", which the mesh treats as separate
        machines. ``whole_home`` includes those that are not revoked, and ``also`` names some of them.
        """

    def other_senders(self) -> list[str]:
        """The nodes with another machine name that may have durable messages to send. Blocks."""

    def may_have_unsent(self, name: str) -> bool:
        """Whether a stopped node's outbox may have messages. This is quick, and does not borrow the name. Blocks."""

    def summarize_journal(self, name: str) -> JournalSummary | None:
        """Read a stopped node's journal, or return None if its name is in use. Blocks. Raises ``JournalError``."""

    def search_journal(self, name: str, message_id: str) -> list[MessageReport] | None:
        """Like ``summarize_journal``, but report on one message. A revived node may search its own unopened file."""

    def read_state(self, name: str) -> StoppedStore | None:
        """Read a stopped node's weak store, or return None if its name is in use. Blocks. Raises ``JournalError``.

        A revoked node has no shards.
        """

    def mark_as_merged(self, name: str, incarnation: int) -> None:
        """Record that this node has merged the state of a sibling's run. Its next start voids the mark. Blocks."""

    def inbox_index_of(self, name: str) -> IndexedAgents | None:
        """Read the ``InboxIndex`` of a sibling's latest process. Returns None if that fails. Blocks."""

    def save_inbox_index(self, agents: IndexedAgents) -> None:
        """Replace this node's index, or remove it if that fails. Blocks."""

    def outbox_index_of(self, name: str) -> OutboxIndex | None:
        """Read the ``OutboxIndex`` of a sibling's latest process. Returns None if that fails. Blocks."""

    def save_outbox_index(self, index: OutboxIndex) -> None:
        """Replace this node's index, or remove it if that fails. Blocks."""

    def identity_of(self, name: str) -> Identity | None:
        """Read a sibling's keys, if it has any. Blocks."""

    def has_released_name(self, name: str) -> bool:
        """Whether a node's last program has ended normally: it neither runs nor has crashed. Blocks."""

    def without_revival(self, name: str) -> AbstractContextManager[object]:
        """End any revival of a node, and prevent another one while the caller uses its files. Blocks."""

    async def revive(self, revival: Revival) -> bool:
        """Run a stopped node until it has left again. Returns False at once if its name is in use.

        A revoked node counts as having run. Raises ``NetworkError``.
        """

    def is_recalled(self) -> bool:
        """Whether another process waits for the name of this revived node."""
