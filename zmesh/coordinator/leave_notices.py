"""``LeaveNotices``: a leaving node tells its peers to send it no more work, and learns when their last has arrived."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import LeaveAnswer, LeaveNotice
from zmesh.registry.registry import Registry

# No event marks the end of the wait below. Polling is acceptable, because it happens only at a shutdown.
POLL_S: Final = 0.001
# A peer's answer waits at most this long for the messages that are ahead of it.
MAX_ANSWER_DELAY_S: Final = 0.25
# A node that is still there this long after its handlers have stopped says so in its record. A quicker exit does not,
# because each change of a record costs the whole mesh a new view.
SLOW_EXIT_S: Final = 0.1


class LeaveNotices:
    """Sends this node's notice that it is leaving, and acts on the notices of its peers.

    A change of the node's record needs a new view, which takes a second if any member is unreachable. The notice and
    its answer are records of a link instead. The answer therefore arrives behind all messages for which the peer had
    chosen this node, and the handlers can stop once they have those.

    Peers without a link learn from the record instead, if the exit is slow.
    """

    def __init__(
        self, plane: DataPlane, registry: Registry, agent_manager: AgentManager, announce: Callable[[], None]
    ) -> None:
        """``announce`` states in this node's record that the node is leaving."""
        self._runtime = plane.runtime
        self._links = plane.links
        self._table = registry.table
        self._agent_manager = agent_manager
        self._announce = announce
        # These links have carried this node's notice. The value says whether the answer has arrived.
        self._is_answered: dict[Link, bool] = {}
        self._is_sending = False
        plane.dispatcher.register_control(LeaveNotice, self._receive_notice)
        plane.dispatcher.register_control(LeaveAnswer, self._receive_answer)

    # -- the leaving node ----------------------------------------------------------------------------------------------

    def send(self) -> None:
        """Tell the peers that have a link to this node or a replacement for an agent, and from now on any further ones.

        Does nothing if no sender could choose one of this node's agents, or wait for its next process, and
        nothing on a second call.
        """
        agents = self._agent_manager.agents.by_id.values()
        if self._is_sending or not any(agent.is_lasting or agent.capabilities or agent.queues for agent in agents):
            return
        self._is_sending = True
        self._mark_leaving(self._runtime.node_id, self._runtime.incarnation)
        for link in self._links.all():
            self._tell(link.node_id)
        for agent in agents:
            for node_id in self._table.index.homes_of(agent.agent_id):
                self._tell(node_id)
        self._links.on_link.append(self._tell_soon)
        # A new peer's link can exist before the registry lists the peer.
        self._table.on_change.append(self._tell_soon)

    def _tell_soon(self, node_id: str) -> None:
        # The caller has yet to finish its change of the link or the registry.
        self._runtime.loop.call_soon(self._tell, node_id)

    def _tell(self, node_id: str) -> None:
        if node_id == self._runtime.node_id or node_id not in self._table.nodes or not self._table.is_present(node_id):
            return
        link = self._links.get(node_id)
        if link is None and self._has_replacement(node_id):
            link = self._links.link_to_node(node_id)
        if link is not None and link not in self._is_answered:
            self._is_answered[link] = False
            link.send_optional_control(LeaveNotice(self._runtime.incarnation))

    def _has_replacement(self, node_id: str) -> bool:
        """Whether a peer has the id of one of this node's agents. Its sends will wait for that id."""
        return any(agent_id in self._agent_manager.agents.by_id for agent_id in self._table.nodes[node_id].agents)

    def _receive_answer(self, outbox: Outbox, _answer: LeaveAnswer) -> None:
        if isinstance(outbox, Link) and outbox in self._is_answered:
            self._is_answered[outbox] = True

    @property
    def are_answered(self) -> bool:
        """Whether all that the connected peers have sent before the notice has arrived."""
        return not any(map(self._is_awaited, self._is_answered))

    def _is_awaited(self, link: Link) -> bool:
        if self._is_answered[link] or link.closed is not None:
            return False
        is_responsive = not (self._table.is_gone(link.node_id) or self._table.is_suspected(link.node_id))
        return is_responsive and (link.is_reachable or link.owes_acknowledgement)

    def announce_if_slow(self) -> None:
        """Tell the whole mesh, unless this node is gone within ``SLOW_EXIT_S``. Call it when handlers have stopped."""
        if self._is_sending:
            self._runtime.tasks.spawn(self._announce_later())

    async def _announce_later(self) -> None:
        await asyncio.sleep(SLOW_EXIT_S)
        if self._is_sending:
            self._announce()

    def close(self) -> None:
        if self._is_sending:
            self._is_sending = False
            self._links.on_link.remove(self._tell_soon)
            self._table.on_change.remove(self._tell_soon)

    # -- its peers -----------------------------------------------------------------------------------------------------

    def _receive_notice(self, outbox: Outbox, notice: LeaveNotice) -> None:
        self._mark_leaving(outbox.origin.node_id, notice.incarnation)
        if isinstance(outbox, Link):
            self._runtime.tasks.spawn(_answer(outbox))

    def _mark_leaving(self, node_id: str, incarnation: int) -> None:
        self._table.leave_notices.put(node_id, incarnation)
        self._agent_manager.forget_routes()


async def _answer(link: Link) -> None:
    """Answer behind the messages that have already chosen this link, but still wait for room."""
    with suppress(TimeoutError):
        async with asyncio.timeout(MAX_ANSWER_DELAY_S):
            while link.has_waiting_senders:  # noqa: ASYNC110  # See POLL_S.
                await asyncio.sleep(POLL_S)
    link.send_optional_control(LeaveAnswer())
