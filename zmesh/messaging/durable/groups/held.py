"""``HeldEvents``: keeps the events of a publisher that is cut off, for the groups that it cannot know yet.

A publisher stores one copy of a durable event for each queue group in its *directory*, the replicated list of groups.
It is *cut off* when it reaches too little of the mesh to be sure that this list is complete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.groups.table import Key
from zmesh.messaging.durable.locator import HELD, decode_target, encode_target
from zmesh.messaging.durable.service import DurableMessages, MemberCopy
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.addresses import GroupQueue
from zmesh.messaging.runtime import NodeRuntime

# The other machines may never return, so held events may use only a small part of the outbox.
MAX_HELD: Final = 10_000
# Events are held only while the outbox uses at most 1 / ``HELD_SHARE`` of ``durable_limit_bytes``.
HELD_SHARE: Final = 8
SETTLING_S: Final = 5.0  # After a partition, the nodes get this long to find each other and exchange their records.
# The incident about a full outbox has this source.
SOURCE: Final = "held events"
CLOCK_SKEW_MS: Final = 1000  # A group also gets the held events from this long before it began.


class HeldEvents:
    """Stores one more copy of each event while the directory may be incomplete, and distributes those copies later.

    A publisher in a minority partition must keep working, but a group may exist that it has never heard of. The extra
    copy names the queues that have got the event. When the mesh is back, every other group that had begun by then gets
    the event too, and the copy is deleted. Until then, it waits in the outbox under the made-up agent id ``HELD``.
    """

    def __init__(self, runtime: NodeRuntime, directory: GroupDirectory, durable: DurableMessages) -> None:
        self._runtime = runtime
        self._directory = directory
        self._durable = durable
        # This is set by the first event that is published while the node is cut off, and cleared by ``_release``.
        self._is_holding = False
        # The task of ``_release`` is running.
        self._is_releasing = False
        # Counts the events that could not be held. The key is (sender, topic, queues that have got them), and the value
        # is (count, time of the last one).
        self._not_held: dict[tuple[int, str, tuple[Key, ...]], tuple[int, int]] = {}

    def copy_for_later(self, from_agent: int, topic: str, copies: Iterable[MemberCopy], size: int) -> MemberCopy | None:
        """Return the extra copy to hold for an event, or None if none is needed or there is no room.

        ``copies`` are the event's copies for the known receivers, and ``size`` is its size in bytes.
        """
        if not (self._is_holding or self._directory.keepers.is_cut_off):
            return None
        self._is_holding = True
        self.release_later()
        targets = (decode_target(copy.target) for copy in copies if copy.target)
        # These queue groups get the event now, so they must not get the held copy too.
        served = tuple((target.pattern, target.name) for target in targets if isinstance(target, GroupQueue))
        # ``work_of`` counts the outbox's unfinished messages for an agent id, which here are the held events.
        if self._durable.work_of(HELD) >= MAX_HELD or not self._durable.has_spare_room(size, HELD_SHARE):
            # Report an incident instead of raising. An exception would keep the event from the known groups too, and
            # would stop a program that runs in a minority partition.
            reason = (
                "this node is cut off from its mesh, and can keep no more durable events for queue groups that it does "
                "not know yet. The groups that it knows still get them: restore the connection, or run 'zmesh forget' "
                "for the machines that are gone"
            )
            self._runtime.incidents.begin(IncidentKind.GROUPS_CUT_OFF, source=SOURCE, reason=reason)
            count, _ = self._not_held.get((from_agent, topic, served), (0, 0))
            # To bound the memory, a full table only updates the counts that it already has.
            if count or len(self._not_held) < MAX_HELD:
                self._not_held[from_agent, topic, served] = count + 1, self._runtime.wall_ms()
            return None
        return MemberCopy(HELD, target=encode_target(GroupQueue(pattern="", name="", except_for=served)))

    def release_later(self) -> None:
        """Distribute the held events as soon as that is possible."""
        if not self._is_releasing:
            self._is_releasing = True
            self._runtime.tasks.supervise("distributing held events", self._release)

    async def _release(self) -> None:
        while self._is_holding or self._durable.work_of(HELD):
            await self._directory.keepers.wait_until_connected()
            await asyncio.sleep(SETTLING_S)
            # Wait until this node receives the directory from the nodes that pass it on.
            await self._directory.keepers.learn()
            if self._durable.outbox is not None and not self._directory.keepers.is_cut_off:
                self._is_holding = False
                self._record_losses()
                await self._durable.outbox.assigner.distribute_held(self._missed_targets)
        self._is_releasing = False
        self._runtime.incidents.end(IncidentKind.GROUPS_CUT_OFF, source=SOURCE)

    def _record_losses(self) -> None:
        """Record the events that could not be held as lost, if a group turns out to have missed them."""
        for (sender, topic, served), (count, last_ms) in self._not_held.items():
            for queue in self._directory.table.missed(topic, served, last_ms + CLOCK_SKEW_MS):
                detail = f"the durable queue group {queue.name!r} of {queue.pattern!r} was unknown during a partition"
                self._runtime.losses.record(
                    LossCause.OVERFLOW,
                    f"{topic}:",
                    0,
                    count,
                    detail=detail,
                    from_agent=sender,
                    group=topic,
                    remedy="publish these events again",
                )
        self._not_held = {}

    def _missed_targets(self, held: StoredSpan) -> list[str]:
        """Return the encoded targets of the queue groups that should have got these held events, but did not."""
        target = decode_target(held.target)
        served = target.except_for if isinstance(target, GroupQueue) else ()
        missed = self._directory.table.missed(held.group, served, held.timestamp_ms + CLOCK_SKEW_MS)
        return list(map(encode_target, missed))
