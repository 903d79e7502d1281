"""The records of durable queue groups, and the rules for changing them. This module does no I/O.

A group is a topic pattern with a queue name, such as ``("orders.*", "billing")``. A publisher stores one *copy* of each
matching event for the group, and one of the group's members handles that copy. The *directory* is the replicated table
of all groups.

A group's *record* is a ``DurableGroup``. It says when the group was created (``since_ms``), last changed
(``changed_ms``) and last had a member (``seen_ms``), and names the subscriber's ``function``. A stored copy is
addressed to a *queue* or *target*: a ``GroupQueue``, which has the pattern and the queue name of one group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from zmesh.base.limits import MAX_NUMBER
from zmesh.base.wildcards import WildcardIndex, matches, overlaps
from zmesh.messaging.durable.locator import EligibleGroup
from zmesh.messaging.protocol.control_codec import DurableGroup, GroupState
from zmesh.messaging.routes.addresses import GroupQueue

# A group is identified by its pattern and its queue name.
Key = tuple[str, str]

# At this interval, a group's record notes that a member is still present.
SEEN_MS: Final = 3_600_000
MAX_GROUPS: Final = 10_000  # Each user of the directory holds all of it.
# The margin for comparing an event's time with the start of a group, which come from different machines' clocks.
CLOCK_SKEW_MS: Final = 1000
# A subscriber may be a loop that reads a subscription, instead of a decorated function. The ``function`` field of its
# group then begins with this prefix, and names the program's command in place of a module.
LOOP_PREFIX: Final = "@"


class GroupTable:
    """One node's replica of the directory.

    Replicas converge, because the last writer wins: of two records for a group, ``merge`` keeps the one with the later
    ``changed_ms``. The methods for subscribing do not change the table, but return the records to merge.

    Most of this class deals with deploys. Suppose that a subscriber's pattern changes from ``orders.*`` to
    ``orders.>``. That creates a new group, the *successor*, which should inherit the events that wait for the old one.
    But two overlapping groups with the same queue name could also be separate services. The old group's state says
    what is known:

    ACTIVE
        Nothing replaces the group.
    ROLLING
        The group still has members, but is certainly being replaced: the successor has the same function, or a
        *supervisor* (the process that reloads workers) has said so. An event that matches both patterns is stored once.
    PRESUMED_REPLACED
        The group has no member, and the same program on the same machine has started an overlapping group. The old
        subscriber may only be starting late, so for a few seconds, both groups get a copy. The old group's copy is
        *provisional*: it is dropped if the presumption proves right.
    REPLACED
        The successor's members handle the matching events of the group's backlog.
    DELETED
        An operator has deleted the group, and its backlog is dropped.

    In the last two states, the group *has ended*.
    """

    def __init__(
        self, absence_ms: int, is_served: Callable[[Key], bool], skipped_ms: Callable[[int], int] = lambda _within_ms: 0
    ) -> None:
        """Create an empty table.

        ``is_served`` says whether a group has a running member. Without one, the group gets events for ``absence_ms``.
        ``skipped_ms`` is ``ClockSteps.skipped_ms``: time that the clock has skipped does not count as absence.
        """
        self.records: dict[Key, DurableGroup] = {}
        self.version = 0  # It grows with each change.
        self._index: WildcardIndex[Key] = WildcardIndex()
        # These groups have, or once had, a successor.
        self._ever_succeeded: dict[Key, None] = {}
        self._absence_ms = absence_ms
        self.has_running_member = is_served
        self._skipped_ms = skipped_ms

    def merge(self, group: DurableGroup) -> bool:
        """Add what a record says. Returns whether the table has changed."""
        known = self.records.get(group.key)
        if known is not None:
            # Records of one group sort by ``changed_ms`` first, so ``max`` picks the later one.
            group = replace(max(known, group), seen_ms=max(known.seen_ms, group.seen_ms))
        elif len(self.records) >= MAX_GROUPS:
            return False
        if group == known:
            return False
        self.records[group.key] = group
        self._index.add(group.pattern, group.key)
        if group.successor:
            self._ever_succeeded[group.key] = None
        self.version += 1
        return True

    def make_room(self, now_ms: int) -> list[Key]:
        """If the table is full, remove the groups that get no events any more. Returns their keys."""
        if len(self.records) < MAX_GROUPS:
            return []
        removed = [key for key, group in self.records.items() if not self.is_live(group, now_ms)]
        for key in removed:
            group = self.records.pop(key)
            self._index.discard(group.pattern, key)
            self._ever_succeeded.pop(key, None)
        return removed

    # -- publishing ----------------------------------------------------------------------------------------------------

    def is_live(self, group: DurableGroup, now_ms: int) -> bool:
        """Whether a group gets events."""
        unseen_ms = now_ms - group.seen_ms - self._skipped_ms(self._absence_ms)
        # ``seen_ms`` is refreshed only every ``SEEN_MS``, so a member may have been present that much longer.
        is_recent = unseen_ms <= self._absence_ms + SEEN_MS
        return not group.has_ended and (is_recent or self.has_running_member(group.key))

    def targets(self, topic: str, others: Iterable[Key], now_ms: int) -> list[GroupQueue]:
        """The queues that get a copy of an event. ``others`` are matching queues that are known to have members.

        Suppose that the event matches both the group Old and its successor New. If Old is ROLLING, the result is [Old].
        If it is PRESUMED_REPLACED, the result has New, and a provisional Old. Once it is REPLACED, the result is [New].
        """
        live = (key for key in self._index.match(topic) if self.is_live(self.records[key], now_ms))
        # Each key is a group that needs the event, and its value is the queue for which that copy is stored.
        chosen: dict[Key, GroupQueue] = {}
        for key in dict.fromkeys((*live, *others)):
            group = self.records.get(key)
            if group is not None and group.state is GroupState.PRESUMED_REPLACED:
                chosen[key] = GroupQueue(*key, unless_replaced_by=group.successor)
                continue
            successor = self.successor_of(key)
            if successor is not None:
                # The two groups share one copy. Store it for the old group, because a copy can pass from there to the
                # successor, but not the other way.
                chosen[successor] = GroupQueue(*key)
            elif key not in chosen:
                chosen[key] = GroupQueue(*key)
        return list(chosen.values())

    def missed(self, topic: str, copied_to: Iterable[Key], published_ms: int) -> list[GroupQueue]:
        """Return the queues that existed when an event was published, but got no copy of it.

        ``copied_to`` are the queues that did get a copy. Their successors inherit it, and so are not returned.
        """
        reached = [key for first in copied_to for key in self.with_successors(GroupQueue(*first))]
        groups = [self.records[key] for key in reached if key in self.records]
        # ``with_successors`` leaves out successors that are only presumed, so add those.
        successors = {(group.successor, group.queue) for group in groups}
        supplied = set(reached) | successors

        missed = []
        for target in self.targets(topic, (), published_ms):
            lacks_copy = supplied.isdisjoint(self.with_successors(target))
            if lacks_copy and self.records[target.pattern, target.name].since_ms <= published_ms:
                missed.append(target)
        return missed

    # -- who may handle a stored copy ----------------------------------------------------------------------------------

    def successor_of(self, key: Key) -> Key | None:
        """The group whose members handle this group's events if it has no member itself."""
        group = self.records.get(key)
        if group is None or group.state not in (GroupState.ROLLING, GroupState.REPLACED):
            return None
        return group.successor, group.queue

    def with_successors(self, target: GroupQueue) -> Iterator[Key]:
        """Yield the queues whose members may handle a stored copy: its own queue, then the chain of successors."""
        seen: dict[Key, None] = {}
        key: Key | None = (target.pattern, target.name)
        while key is not None and key not in seen:
            pattern, _ = key
            if pattern == target.unless_replaced_by:
                # A provisional copy never passes to the presumed successor, which gets copies of its own.
                return
            seen[key] = None
            yield key
            key = self.successor_of(key)

    def split_off(self, target: GroupQueue) -> list[EligibleGroup]:
        """Return the groups that share a replaced group's backlog with its last successor, oldest first.

        For example, a deploy may split ``orders.*`` into ``orders.new`` and ``orders.paid``. Only one of them is the
        successor. The other has *split off*, and gets its events among those that the successor does not match.
        """
        group = self.records.get((target.pattern, target.name))
        if group is None or group.state is not GroupState.REPLACED:
            return []
        chain = list(self.with_successors(target))
        if not chain:
            return []
        others = sorted((other.since_ms, other.pattern) for other in self._overlapping(group) if other.key not in chain)
        last_successor, _ = chain[-1]
        return [EligibleGroup(pattern, since_ms + CLOCK_SKEW_MS, last_successor) for since_ms, pattern in others]

    def end_state_of(self, target: GroupQueue, topic: str = "") -> GroupState | None:
        """Return why a stored copy can be dropped (DELETED or REPLACED), or None if a group still needs it.

        ``topic`` is the topic of the copy's event, if it is known.
        """
        for key in self.with_successors(target):
            group = self.records.get(key)
            if group is None or not group.has_ended:
                break
            if group.state is GroupState.DELETED:
                return GroupState.DELETED
            # The group was replaced. An ordinary copy, whose ``unless_replaced_by`` is "", passes to the successor. A
            # provisional copy is obsolete if the presumed successor has taken over, or has a copy of its own.
            is_replaced_as_presumed = group.successor == target.unless_replaced_by
            has_own_copy = bool(topic) and matches(target.unless_replaced_by, topic)
            if is_replaced_as_presumed or has_own_copy:
                return GroupState.REPLACED
        return None

    # -- subscribing ---------------------------------------------------------------------------------------------------

    def begin(self, own: DurableGroup, served_here: Collection[Key], former_pattern: str | None) -> list[DurableGroup]:
        """The changes for a member that starts. ``own`` is the record that its group gets if the group is new.

        ``former_pattern`` is the pattern of the subscriber that this member replaces, if a supervisor knows that.
        ``served_here`` are the groups with a member on this node, which the new member never replaces.
        """
        now_ms = own.changed_ms
        known = self.records.get(own.key)
        if known is not None and not known.has_ended and not self._is_rollback(known, former_pattern):
            # The group continues, and at most its function's name changes.
            return [changed(known, now_ms, function=own.function)] if _is_renamed(known, own.function) else []

        # The group is new, or begins again. Find the groups that it replaces, certainly or presumably.
        overlapping = [old for old in self._overlapping(own) if old.key not in served_here]
        earlier_versions = [old for old in overlapping if _is_earlier_version(old, own, former_pattern)]
        if earlier_versions:
            replaced = [self._certainly_replaced(old, own) for old in earlier_versions]
        else:
            replaced = [
                changed(old, now_ms, state=GroupState.PRESUMED_REPLACED, successor=own.pattern)
                for old in self._unserved_of_same_program(own, overlapping)
            ]

        # The group counts as having existed since its earliest version.
        since_ms = min(group.since_ms for group in (own, *earlier_versions))
        begun = replace(own, changed_ms=max(now_ms, _next_changed_ms(known)), since_ms=since_ms)
        return [begun, *replaced]

    def _certainly_replaced(self, old: DurableGroup, new: DurableGroup) -> DurableGroup:
        """The next record of ``old``. It takes the function of ``new``, so ``confirm`` knows the two as versions."""
        state = GroupState.ROLLING if self.has_running_member(old.key) else GroupState.REPLACED
        return changed(old, new.changed_ms, state=state, successor=new.pattern, function=new.function)

    def _is_rollback(self, group: DurableGroup, former_pattern: str | None) -> bool:
        """Whether a new member of an old group undoes a deploy: the new version is being replaced, or runs nowhere."""
        if group.state is not GroupState.ROLLING:
            return False
        return group.successor == former_pattern or not self.has_running_member((group.successor, group.queue))

    def _unserved_of_same_program(self, own: DurableGroup, candidates: list[DurableGroup]) -> Iterator[DurableGroup]:
        """Yield the candidates that belong to the same program and machine as ``own``, and have no member."""
        # A function's name begins with its module, or with the command of a loop.
        program, _, _ = own.function.partition(":")
        for old in candidates:
            is_same_program = old.machine == own.machine and old.function.startswith(f"{program}:")
            if is_same_program and not self.has_running_member(old.key):
                yield old

    def _overlapping(self, group: DurableGroup) -> Iterator[DurableGroup]:
        for other in self.records.values():
            is_other = other.queue == group.queue and other.pattern != group.pattern
            if is_other and not other.has_ended and overlaps(other.pattern, group.pattern):
                yield other

    def confirm(self, key: Key, now_ms: int) -> list[DurableGroup]:
        """Return the records to merge for a group that has a running member.

        A group that counted as replaced or deleted is revived. Otherwise its ``seen_ms`` is refreshed, if that is due.
        """
        group = self.records.get(key)
        if group is None:
            return []
        if group.state not in (GroupState.ACTIVE, GroupState.ROLLING):
            successor = self.records.get((group.successor, group.queue))
            # If both groups have the same function, this member is its old version, and the deploy is still under way.
            if successor is not None and group.function and successor.function == group.function:
                return [changed(group, now_ms, state=GroupState.ROLLING)]
            return [changed(group, now_ms, state=GroupState.ACTIVE, successor="")]

        if now_ms - group.seen_ms < SEEN_MS:
            return []
        next_seen_ms = min(group.seen_ms + 1, MAX_NUMBER)
        return [replace(group, seen_ms=max(now_ms, next_seen_ms))]

    def predecessors(self, keys: Collection[Key]) -> list[DurableGroup]:
        """The groups that these groups have replaced, or are about to replace."""
        groups = (self.records[key] for key in self._ever_succeeded)
        return [group for group in groups if (group.successor, group.queue) in keys]


def _is_earlier_version(old: DurableGroup, new: DurableGroup, former_pattern: str | None) -> bool:
    """Whether ``old`` certainly belongs to the same subscriber as ``new``."""
    has_same_function = new.function != "" and old.function == new.function
    is_named_by_supervisor = former_pattern in (old.pattern, old.successor)
    return has_same_function or is_named_by_supervisor


def _is_renamed(group: DurableGroup, function: str) -> bool:
    """Whether a group takes the name of a new member's function. A loop never renames a decorated subscriber."""
    is_decorated = group.function and not group.function.startswith(LOOP_PREFIX)
    if is_decorated and function.startswith(LOOP_PREFIX):
        return False
    return function not in ("", group.function) and group.state is GroupState.ACTIVE


def changed(group: DurableGroup, now_ms: int, **changes: object) -> DurableGroup:
    """The next version of a record. It is greater than ``group`` even if this machine's clock is behind."""
    return replace(group, changed_ms=max(now_ms, _next_changed_ms(group)), **changes)


def _next_changed_ms(group: DurableGroup | None) -> int:
    return 0 if group is None else min(group.changed_ms + 1, MAX_NUMBER)
