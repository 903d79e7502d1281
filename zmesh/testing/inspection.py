"""``inspect_node`` takes a snapshot of a running node's internal state, for tests and for debugging.

The snapshot is plain data. For example, ``inspect_node(network).links["desk"].unacknowledged`` counts the messages that
the peer "desk" has not acknowledged. Tests read snapshots instead of private attributes, so that the node's code can be
rearranged without breaking them.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from zmesh.base.incidents import Incident
from zmesh.base.public import exported_from
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.links.link import Link
from zmesh.messaging.outbox import Outbox
from zmesh.node.network import AgentNetwork
from zmesh.state.weak.store import WeakStore


@exported_from("zmesh.testing")
class MailboxSnapshot(Struct, frozen=True, kw_only=True):
    """The mailbox of one agent of the node."""

    queued: int
    """The number of messages that wait for the handler, or to be read."""

    running: int
    """The number of handler calls in progress."""


@exported_from("zmesh.testing")
class QueueSnapshot(Struct, frozen=True, kw_only=True):
    """The node's outgoing queue for one peer, or its queue for messages between its own agents."""

    waiting_senders: int
    """The number of sends that are blocked by backpressure."""

    full_mailboxes: frozenset[int]
    """The ids of the receiving agents whose mailboxes are full. Messages to them wait on this node."""

    open_requests: int
    """The number of requests that await a reply."""

    unacknowledged: int
    """The number of messages, requests and replies that the other side has not acknowledged."""

    is_connected: bool
    """Whether there is a connection."""


@exported_from("zmesh.testing")
class GroupsSnapshot(Struct, frozen=True, kw_only=True):
    """The peers from which this node gets broadcasts and published messages."""

    subscribed_to: Mapping[str, str]
    """Peers whose publish socket this node listens to, each with its endpoint: "" while that is not known."""

    tree_neighbours: tuple[str, ...]
    """Peers that pass broadcasts on to this node, and get them from it. In a small mesh there are none."""


@exported_from("zmesh.testing")
class StateSnapshot(Struct, frozen=True, kw_only=True):
    """Shared state, except for the Raft store."""

    shards: tuple[int, ...]
    """The shards of which this node has a copy."""

    keys: tuple[str, ...]
    """The keys in these copies, sorted. A key that has expired is here until it is removed."""

    is_watched: bool
    """Whether anybody on this node watches a key, or all keys with a prefix."""

    open_quorums: int
    """The number of unfinished QUORUM reads and writes, plus their open requests for acknowledgements."""


@exported_from("zmesh.testing")
class NodeSnapshot(Struct, frozen=True, kw_only=True):
    """A node's internal state at one moment. Only ``incidents`` is filled in while the network is not joined."""

    incidents: tuple[Incident, ...]
    """The node's last 1,000 incidents, oldest first."""

    certificates: Mapping[str, bytes] = {}
    """The certificates of all members that are up, this node's included, by name."""

    keys_refused: int = 0
    """The number of connections that were refused since the start because their key is no member's."""

    tls_ports: Mapping[str, int] = {}
    """The TLS port of each member that is up, by name. It is 0 for a member that does not accept TLS."""

    mailboxes: Mapping[int, MailboxSnapshot] = {}
    """The mailbox of each agent, by the agent's id."""

    links: Mapping[str, QueueSnapshot] = {}
    """The outgoing queue for each peer, by the peer's name."""

    local: QueueSnapshot | None = None
    """The queue for messages between this node's own agents."""

    awaited_outcomes: int = 0
    """The number of messages on this node whose senders wait in ``Receipt.handled``."""

    open_streams: int = 0
    """Streams, and requests with ``on_progress`` or ``idle_timeout_s``, that this node's agents have open."""

    groups: GroupsSnapshot | None = None
    """The node's sources of broadcasts and published messages."""

    state: StateSnapshot | None = None
    """The node's part of the shared state."""

    def incidents_of(self, kind: str) -> list[Incident]:
        """The incidents of one kind, "journal_failed" for example."""
        return [incident for incident in self.incidents if incident.kind == kind]


@exported_from("zmesh.testing")
def inspect_node(network: AgentNetwork) -> NodeSnapshot:
    """Return a snapshot of the node's internal state. Call it on the thread of the network's event loop."""
    incidents = tuple(network.past_incidents())
    node = network._node
    if node is None:
        return NodeSnapshot(incidents=incidents)
    plane = node.plane
    return NodeSnapshot(
        incidents=incidents,
        certificates={record.node_id: record.certificate for record in node.registry.records_up()},
        keys_refused=node.control.statistics().keys_refused,
        tls_ports={record.node_id: record.tls_port for record in node.registry.records_up()},
        mailboxes={
            agent_id: MailboxSnapshot(queued=mailbox.queued, running=mailbox.running)
            for agent_id, mailbox in plane.mailboxes.items()
        },
        links={link.node_id: _queue(link) for link in plane.links.all()},
        local=_queue(node.agent_manager.local),
        awaited_outcomes=len(plane.runtime.losses.watched),
        open_streams=plane.requests.followed_count,
        groups=_groups(node.agent_manager.groups),
        state=_state(node.state_host.weak),
    )


def _groups(groups: Groups) -> GroupsSnapshot:
    peers = groups.subscriptions.peers.values()
    return GroupsSnapshot(
        subscribed_to={peer.node_id: peer.address.endpoint if peer.address is not None else "" for peer in peers},
        tree_neighbours=groups.trees.neighbours,
    )


def _state(store: WeakStore) -> StateSnapshot:
    return StateSnapshot(
        shards=tuple(store.copies),
        keys=tuple(store.keys("")),
        is_watched=bool(store.watchers) or any(use.watchers for use in store.uses),
        open_quorums=store.open_quorums,
    )


def _queue(outbox: Outbox) -> QueueSnapshot:
    return QueueSnapshot(
        waiting_senders=outbox.waiting_senders,
        full_mailboxes=frozenset(outbox.full_mailboxes),
        open_requests=len(outbox.requests),
        unacknowledged=outbox.unacknowledged,
        is_connected=not isinstance(outbox, Link) or outbox.is_reachable,
    )
