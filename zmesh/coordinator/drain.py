"""Draining: taking a node out of service without losing work, for ``AgentNetwork.drain`` and ``zmesh drain``.

``Drainer`` lets the node finish its work while it stays in the mesh. ``machine_drain.py`` does that for all nodes of a
machine.

A node in *maintenance* has announced that it wants no new work. To *drain* a node is to start maintenance, and then
wait for the work that it already has.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import asdict

from zmesh.base.config import nearest
from zmesh.base.model import check_timeout
from zmesh.base.public import exported_from
from zmesh.errors import NotJoined, Refused, RequestTimeout, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.loopback import LocalOutbox
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskDrain, DrainReport
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import explain_refusal
from zmesh.security.policy.rules import ANYTHING, Act

# ``coordination.py`` is loaded on first use: see ``zmesh/state/lazy_start.py``.
if TYPE_CHECKING:
    from zmesh.coordinator.coordination import Coordination

logger = logging.getLogger("zmesh.coordinator.coordinator")

# How long to wait for another node's reply, in addition to the time that it gets for draining.
ANSWER_S: Final = 5.0


@exported_from("zmesh")
class Unfinished(Struct, frozen=True, kw_only=True):
    """The node's unfinished work; false if there is none."""

    handlers: int
    """How many handlers are running."""
    queued: int
    """How many messages are waiting for a handler or a reader, or to be handed to another worker."""
    unacknowledged: int
    """How many messages and answers reachable nodes have not acknowledged yet."""
    work: int = 0
    """The number of running singletons and jobs, and of slots of keyed agents."""

    def __bool__(self) -> bool:
        return bool(self.handlers or self.queued or self.unacknowledged or self.work)


def unfinished_of(counts: Mapping[str, int]) -> Unfinished:
    """Convert the counts of another node's report, which has none if the maintenance has ended."""
    return Unfinished(**{name: counts.get(name, 0) for name in Unfinished.__struct_fields__})


class _AckBarrier:
    """Marks what each link has sent up to one moment, and tells when the peers have acknowledged that much.

    A drain cannot wait until nothing at all is unacknowledged, because shared state keeps sending. So it places this
    barrier when the node's work has ended, and clears it if more work appears.
    """

    def __init__(self) -> None:
        self._next_records: dict[Link, int] = {}

    def place_once(self, links: Iterable[Link]) -> None:
        if not self._next_records:
            self._next_records = {link: link.next_record for link in links}

    def clear(self) -> None:
        self._next_records.clear()

    def is_passed(self) -> bool:
        return all(link.sending.acked >= number or not link.is_reachable for link, number in self._next_records.items())


class Drainer:
    """Takes a node out of service: announces that it wants no new work, and waits until its present work is done.

    The announcement is a flag in the node's record, so other nodes stop choosing its agents. Singletons, keyed agents
    and jobs move to other nodes. The node is drained when no handler runs, no message is queued, and its peers have
    acknowledged all that it has sent. Another node can request this, if the policy lets that node administer.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        local: LocalOutbox,
        coordination: Callable[[], Coordination],
        unfinished_work: Callable[[], int],
        rpc: NodeRpc,
        held_messages: Callable[[], int],
        announce: Callable[[bool], None],
        settling_s: float,
    ) -> None:
        """``settling_s`` is the time for an announcement to reach all nodes, and for messages in flight to arrive."""
        self._registry = registry
        self._rpc = rpc
        plane.dispatcher.register_control(AskDrain, self._on_request)
        self._runtime = plane.runtime
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._local = local
        self._coordination = coordination
        self._unfinished_work = unfinished_work
        self._held_messages = held_messages  # These durable messages have yet to go to other workers.
        self._announce = announce
        self._settling_s = settling_s
        # The node is in maintenance for either of these two reasons, which begin and end independently.
        self._is_requested = False
        self.is_machine_drained = False
        self._maintenance_since: float | None = None
        self._drain_waiters: dict[asyncio.Future[None], None] = {}
        self._is_announced = False
        plane.runtime.access.on_suspension.append(self._announce_maintenance)

    def set(self, is_on: bool) -> None:
        """Announce that this node wants no new work, or that it wants work again. Raises ``UsageError``."""
        if is_on not in (True, False):
            raise UsageError(f"maintenance must be True or False, not {is_on!r:.100}")
        self._is_requested = is_on
        self._update_maintenance()

    def set_machine_drained(self, is_on: bool) -> None:
        self.is_machine_drained = is_on
        self._update_maintenance()

    def why_still_drained(self) -> str:
        """Explain why this node cannot return to service on its own."""
        return f"the whole machine of node {self._runtime.node_id} is drained: run 'zmesh drain --end' on that machine"

    def _update_maintenance(self) -> None:
        is_on = self._is_requested or self.is_machine_drained
        was_on = self._maintenance_since is not None
        if is_on is not was_on:
            self._maintenance_since = self._runtime.loop.time() if is_on else None
            self._announce_maintenance()

    def _announce_maintenance(self) -> None:
        """Announce the start or the end of maintenance.

        A node that refuses everything because its audit log fails is in maintenance too, so that nobody chooses it.
        """
        is_on = self._maintenance_since is not None or self._runtime.access.is_suspended
        if is_on is not self._is_announced:
            self._is_announced = is_on
            self._announce(is_on)
            if is_on:
                # Hand the singletons, keyed agents and jobs over to other nodes.
                self._runtime.tasks.spawn(self._coordination().rest())
            else:
                self._coordination().resume()

    async def drain(self, timeout_s: float) -> Unfinished:
        """Start maintenance, and wait for the present work. Returns what is unfinished after ``timeout_s``."""
        check_timeout(timeout_s, is_optional=False)
        if not 0 <= timeout_s < inf:
            raise UsageError(f"timeout_s={timeout_s} must be finite and not negative")
        self.set(True)
        return await self.wait_until_drained(timeout_s)

    async def wait_until_drained(self, timeout_s: float) -> Unfinished:
        """Wait for the work of a node that is in maintenance. Returns what is unfinished after ``timeout_s``."""
        loop = self._runtime.loop
        # Until this time, new work may arrive from nodes that have not seen the announcement yet.
        settled_at = loop.time() if self._maintenance_since is None else self._maintenance_since + self._settling_s
        done: asyncio.Future[None] = loop.create_future()
        barrier = _AckBarrier()

        def check(now: float) -> float:
            """Resolve ``done`` if the node is drained. Returning ``now`` asks the timers to keep polling."""
            if self._is_working() or loop.time() < settled_at:
                barrier.clear()
                return now
            barrier.place_once(self._links.all())
            if barrier.is_passed() and not done.done():
                done.set_result(None)
            return now

        # This is polled, because an event for the end of the last handler would slow down the hot path.
        self._runtime.timers.add(check)
        self._drain_waiters[done] = None
        try:
            async with asyncio.timeout(timeout_s):
                await done
        except TimeoutError:
            return self.unfinished()
        finally:
            self._runtime.timers.remove(check)
            self._drain_waiters.pop(done, None)
        return Unfinished(handlers=0, queued=0, unacknowledged=0)

    def _is_working(self) -> bool:
        """Whether the node has more to do than to wait for acknowledgements."""
        left = self.unfinished()
        has_unsent_answers = any(link.answers.deferred and link.is_reachable for link in self._links.all())
        has_work = left.handlers or left.queued or left.work
        return has_unsent_answers or bool(has_work)

    def unfinished(self) -> Unfinished:
        """The present unfinished work."""
        mailboxes = self._mailboxes.values()
        links = self._links.all()
        return Unfinished(
            handlers=sum(mailbox.running for mailbox in mailboxes),
            queued=sum(mailbox.queued for mailbox in mailboxes) + self._local.unacknowledged + self._held_messages(),
            unacknowledged=sum(link.unacknowledged for link in links if link.is_reachable),
            work=self._unfinished_work(),
        )

    def close(self) -> None:
        """Fail all running ``drain`` calls, because the node leaves."""
        for done in self._drain_waiters:
            if not done.done():
                done.set_exception(NotJoined("this node left the mesh while it was being drained"))

    # -- other nodes ---------------------------------------------------------------------------------------------------

    async def ask(self, node_id: str, timeout_s: float, *, is_on: bool) -> Unfinished:
        """Drain another node, or end its maintenance. Raises ``Refused``, ``PeerLost``, ``RequestTimeout``."""
        check_timeout(timeout_s, is_optional=False)
        if node_id not in self._registry.names():
            raise UsageError(f"there is no node {node_id!r} in the mesh{nearest(node_id, self._registry.names())}")
        timeout_ms = int(timeout_s * 1000)
        wait_s = timeout_s + self._runtime.with_min_wait(ANSWER_S)
        try:
            async with asyncio.timeout(wait_s):
                report = await self._rpc.call(
                    node_id, lambda request_id: AskDrain(request_id, is_on, timeout_ms), DrainReport
                )
        except TimeoutError:
            advice = ""
            if is_on:
                advice = f", but may still start draining: 'zmesh drain {node_id} --end' puts it back into service"
            raise RequestTimeout(f"node {node_id} did not answer within {wait_s:g} s{advice}") from None
        if report.refusal:
            raise Refused(report.refusal)
        return unfinished_of(report.left)

    def _on_request(self, outbox: Outbox, request: AskDrain) -> None:
        self._runtime.tasks.spawn(self._receive_drain(outbox, request))

    async def _receive_drain(self, outbox: Outbox, request: AskDrain) -> None:
        """Start or end maintenance at another node's request, and reply with the work that is left."""
        node_id = outbox.origin.node_id
        refusal = ""
        left = {}
        if not self._runtime.access.may(node_id, Act.ADMINISTER):
            refusal = explain_refusal(node_id, Act.ADMINISTER, ANYTHING)[:MAX_DETAIL_CHARS]
        elif request.is_on:
            logger.info("draining this node at the request of %s", node_id)
            left = asdict(await self.drain(request.timeout_ms / 1000))
        elif self.is_machine_drained:
            refusal = self.why_still_drained()
        else:
            self.set(False)
        if outbox.closed is None:
            outbox.append_control(DrainReport(request.request_id, left, refusal))
