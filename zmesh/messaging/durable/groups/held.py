"""``HeldEvents``: keeps the events of a publisher that is cut off, for the groups that it cannot know yet."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.locator import HELD, GroupQueue, decode_target, encode_target
from zmesh.messaging.durable.service import DurableMessages, MemberCopy
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.runtime import NodeRuntime

# The other machines may never return, so held events may use only a small part of the outbox.
MAX_HELD: Final = 10_000
HELD_SHARE: Final = 8  # They are stored only while less than this fraction of ``durable_limit_bytes`` is in use.
SETTLING_S: Final = 5.0  # After a partition, the nodes get this long to find each other and exchange their records.
CLOCK_SKEW_MS: Final = 1000  # A group also gets the held events from this long before it began.


class HeldEvents:
    """Stores one more copy of each event while the directory may be incomplete, and distributes those copies later.

    A publisher in a minority partition must keep working, but a group may exist that it has never heard of. The extra
    copy names the queues that have got the event. When the mesh is back, every other group that had begun by then gets
    the event too, and the copy is deleted.
    """

    def __init__(self, runtime: NodeRuntime, directory: GroupDirectory, durable: DurableMessages) -> None:
        self._runtime = runtime
        self._directory = directory
        self._durable = durable
        self._release_at = inf
        self._is_watching = False
        self._is_releasing = False

    def copy_for_later(self, copies: Iterable[MemberCopy], size: int) -> MemberCopy | None:
        """The extra copy of an event that has these copies, and needs ``size`` bytes with it. None if it needs none."""
        is_settling = self._runtime.clock() < self._release_at < inf
        if not (is_settling or self._directory.is_cut_off):
            return None
        if self._durable.work_of(HELD) >= MAX_HELD or not self._durable.has_spare_room(size, HELD_SHARE):
            reason = (
                "this node is cut off from its mesh, and can keep no more durable events for queue groups that it does "
                "not know yet. The groups that it knows still get them: restore the connection"
            )
            self._runtime.incidents.report(IncidentKind.MESSAGES_WAITING, source="unknown groups", reason=reason)
            return None
        targets = (decode_target(copy.target) for copy in copies if copy.target)
        served = tuple((each.pattern, each.name) for each in targets if isinstance(each, GroupQueue))
        self.watch()
        return MemberCopy(HELD, target=encode_target(GroupQueue("", "", except_for=served)))

    def watch(self) -> None:
        """Release held events as soon as that is possible, from now on."""
        if not self._is_watching:
            self._is_watching = True
            self._runtime.timers.add(self._check, SETTLING_S / 10)

    def _check(self, now: float) -> float:
        if not self._durable.work_of(HELD) or self._directory.is_cut_off:
            self._release_at = inf
            return inf
        self._release_at = min(self._release_at, now + SETTLING_S)
        if now >= self._release_at and not self._is_releasing:
            self._is_releasing = True
            self._runtime.tasks.supervise("distributing held events", self._release)
        return now

    async def _release(self) -> None:
        await self._directory.learn()
        if self._durable.outbox is not None and not self._directory.is_cut_off:
            await self._durable.outbox.distribute_held(self._missed_targets)
        self._release_at = inf
        self._is_releasing = False

    def _missed_targets(self, held: StoredSpan) -> list[str]:
        target = decode_target(held.target)
        served = target.except_for if isinstance(target, GroupQueue) else ()
        missed = self._directory.table.missed(held.group, served, held.timestamp_ms + CLOCK_SKEW_MS)
        return list(map(encode_target, missed))
