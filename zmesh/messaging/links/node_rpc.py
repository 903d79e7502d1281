"""Requests from one node to another, such as for its statistics, its policy or its audit log."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from zmesh.base.pending_replies import PendingReplies
from zmesh.base.process.tasks import MAX_QUERIED
from zmesh.errors import NetworkError, PeerLost
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import ControlMessage, QueryReply, ReleaseConnection
from zmesh.registry.registry import Registry

R = TypeVar("R", bound=QueryReply)


class _PendingCall(NamedTuple):
    """What is remembered about a request until its reply arrives."""

    reply_type: type
    request_number: int  # The request has this record number on its link.
    on_part: Callable[[Any], bool] | None


class NodeRpc:
    """Sends requests to other nodes, and matches their replies. Used on the event loop's thread.

    Nodes call each other to administer the mesh. Requests and replies are control messages on the link between the two
    nodes, so no agent or mailbox is involved. Only the node that was called can reply.

    A call has no timeout of its own: wrap it in ``asyncio.timeout``. To serve a type of request, register a handler
    with ``RecordDispatcher.register_control``.

    Use ``query_each`` to call many nodes. ``_QueryConnections`` limits the connections that stay open for calls.
    """

    def __init__(self, plane: DataPlane, registry: Registry) -> None:
        self._links = plane.links
        self._registry = registry
        self.pending: PendingReplies[Any, _PendingCall] = PendingReplies(plane.runtime.loop)
        self._connections = _QueryConnections(plane.links, registry)
        # A reply can arrive before this node has made any call, if its previous process has sent the request.
        for reply_type in QueryReply.__subclasses__():
            plane.dispatcher.register_control(reply_type, self._receive_reply)
        plane.dispatcher.register_control(ReleaseConnection, self._connections.handle_release)
        plane.dispatcher.on_session_lost.append(self._fail_calls)

    def link_to(self, node_id: str) -> Link:
        """The link to the current incarnation of a node, created on first use."""
        return self._links.link_to_incarnation(node_id, self._registry.incarnation_of(node_id))

    def notify(self, node_id: str, message: ControlMessage) -> None:
        """Send a control message that has no reply. Raises ``NetworkError``."""
        self.link_to(node_id).append_control(message)

    async def call(
        self,
        node_id: str,
        make_request: Callable[[int], ControlMessage],
        reply_type: type[R],
        on_part: Callable[[R], bool] | None = None,
    ) -> R:
        """Send a request to a node, and return the reply.

        ``make_request`` takes the request id, and builds the request. Raises ``PeerLost`` if the session ends.

        If the reply comes in several parts, ``on_part`` is called with each, and must return True for the last part,
        which is returned. Such a call keeps waiting if the peer is lost, so always use it with a timeout.
        """
        link = self.link_to(node_id)
        link.check_open()
        self._connections.mark_used(link)
        try:
            with self.pending.expect(node_id, _PendingCall(reply_type, link.next_record, on_part)) as pending:
                self._connections.trim(self.pending)
                link.append_control(make_request(pending.request_id))
                link.query_records += 1
                reply: R = await pending.future
                return reply
        finally:
            self._connections.trim(self.pending)

    def _receive_reply(self, outbox: Outbox, reply: QueryReply) -> None:
        pending = self.pending.find(outbox.origin.node_id, reply.request_id)
        if (link := self._links.get(outbox.origin.node_id)) is not None:
            link.query_records += 1
            # A reply that comes after its timeout does not count as a new use of the connection.
            link.renew_release()
        if pending is None or type(reply) is not pending.context.reply_type:
            return
        on_part = pending.context.on_part
        if on_part is None or on_part(reply):
            pending.future.set_result(reply)

    def _fail_calls(self, node_id: str, error: NetworkError, below: int | None) -> None:
        """Fail the pending calls to a node whose session was lost.

        If ``below`` is set, the peer has lost only the records with lower numbers, so later calls keep waiting.
        """
        for pending in self.pending:
            call = pending.context
            if pending.node_id != node_id or pending.future.done() or call.on_part is not None:
                continue
            if below is None or call.request_number < below:
                pending.future.set_exception(PeerLost(str(error)))


class _QueryConnections:
    """A pool of the connections that were opened only for *queries*, which are the calls of ``NodeRpc``.

    Beyond ``MAX_QUERIED`` connections, the least recently used one without a pending call is *released*: its link
    closes the connection once it is idle, unless it is used again first. ``NodeRpc`` counts its records in
    ``link.query_records``, so that a link knows whether it has carried anything else.
    """

    def __init__(self, links: LinkTable, registry: Registry) -> None:
        self._links = links
        self._registry = registry
        # The least recently called node comes first.
        self._pool: dict[str, None] = {}

    def mark_used(self, link: Link) -> None:
        """Mark a link as the most recently used one of the pool, unless it was already open for other traffic."""
        node_id = link.node_id
        if node_id in self._pool or link.is_released or not link.transport.is_open:
            self._pool.pop(node_id, None)
            self._pool[node_id] = None

    def trim(self, pending: PendingReplies[Any, _PendingCall]) -> None:
        if len(self._pool) > MAX_QUERIED:
            in_use = {reply.node_id for reply in pending}
            unused = [node_id for node_id in self._pool if node_id not in in_use]
            excess = len(self._pool) - MAX_QUERIED
            for node_id in unused[:excess]:
                del self._pool[node_id]
                self._release(node_id)

    def _release(self, node_id: str) -> None:
        """Close the connections to and from a node."""
        link = self._links.get(node_id)
        if link is None or node_id not in self._registry.table.nodes:
            return
        if link.has_only_queries and not link.is_idle():
            # End the session, or the link would try to deliver the last query forever.
            link.release()
            self._links.close(node_id, f"node {node_id} did not answer a query")
        elif link.transport.is_open:
            with suppress(NetworkError):
                link.append_control(ReleaseConnection())
                link.query_records += 1
            link.release()

    def handle_release(self, outbox: Outbox, _request: ReleaseConnection) -> None:
        if (link := self._links.get(outbox.origin.node_id)) is not None:
            link.release()
