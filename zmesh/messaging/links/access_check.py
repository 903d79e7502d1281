"""Authorizes incoming messages, by the rules of ``AccessControl`` and the authenticated name of the sender's node.

The policy can be checked only for a sending agent that is in the registry, but a new agent's first message may arrive
before its registry entry. A message from an unknown agent is therefore not refused at once. It waits for the entry, and
later messages between the same two agents wait behind it.

CANCEL, CREDIT and WATCH records refer to an earlier request (``ABOUT_REQUESTS``). If that request is waiting, they wait
behind it too. For example, the credit for a stream must not arrive before the request that opens the stream.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator
from math import inf
from typing import Final, NamedTuple

from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.losses import Undeliverable
from zmesh.messaging.mailboxes.batches import CreditWindow
from zmesh.messaging.mailboxes.table import UNKNOWN_S
from zmesh.messaging.outbox import Origin, Outbox
from zmesh.messaging.pending_requests import AGENT_EXISTS, REFUSED
from zmesh.messaging.protocol.frames import Kind, RecordGroup
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime

QUEUED: Final = Kind.QUEUED
ABOUT_REQUESTS: Final = frozenset({Kind.CANCEL, Kind.CREDIT, Kind.WATCH})

# This callback has the arguments and the result of ``RecordDispatcher.deliver``.
Deliver = Callable[[Outbox, RecordGroup, int, int, int, CreditWindow], int]


class _WaitingRecords(NamedTuple):
    """A record group that waits for its sender to become known, with the arguments for its delivery."""

    until: float  # The records are refused if their sender is still unknown at this time.
    outbox: Outbox  # The way back to the sender. Its ``origin`` identifies the sender's node.
    record_group: RecordGroup
    first: int  # The number of the first record.
    timestamp: int
    credit_bytes: int  # Each record uses this much of ``credit_window``.
    credit_window: CreditWindow
    callbacks: list[Callable[[], None]]  # These are called once the record group no longer waits.

    def has(self, origin: Origin, number: int) -> bool:
        """Whether the message with this origin and record number belongs to this record group."""
        return self.outbox.origin is origin and self.first <= number < self.first + len(self.record_group.payloads)


class MessageAccessCheck:
    """Admits, refuses or delays each record group that is addressed to an agent.

    A group is delayed while its sender is unknown. Delayed groups hold their credit, so the window limits their size.
    """

    def __init__(
        self, runtime: NodeRuntime, agents: Container[int], undeliverable: Undeliverable, deliver: Deliver
    ) -> None:
        """``agents`` are this node's. ``deliver`` gets the record groups that have waited and are then admitted."""
        self._agents = agents
        self._runtime = runtime
        self._access = runtime.access
        self._undeliverable = undeliverable
        self._deliver = deliver
        # The key is (sender's node, sending agent, receiving agent).
        self._waiting: dict[tuple[str, int, int], deque[_WaitingRecords]] = {}
        runtime.timers.add(self._check_waiting, groups=TimerGroup.RARE)

    def check(
        self,
        outbox: Outbox,
        record_group: RecordGroup,
        first: int,
        timestamp: int,
        credit_bytes: int,
        credit_window: CreditWindow,
    ) -> int | None:
        """Authorize a record group. Returns None if it is admitted, and the caller must then deliver it.

        Otherwise, returns how many of its records still use the sender's credit: all of them if the group has to wait,
        and 0 if it was refused.
        """
        key = outbox.origin.node_id, record_group.from_agent, record_group.to_agent
        waiting = self._waiting.get(key)
        # Without a verdict, the records must wait: for their sender to become known, or behind earlier records.
        verdict = self._verdict(outbox, record_group) if waiting is None else None
        if verdict is None:
            self._runtime.timers.wake()
            until = self._runtime.clock() + self._runtime.with_min_wait(UNKNOWN_S)
            self._waiting.setdefault(key, deque()).append(
                _WaitingRecords(until, outbox, record_group, first, timestamp, credit_bytes, credit_window, [])
            )
            return len(record_group.payloads)
        if not verdict:
            self._refuse(outbox, record_group, first)
            return 0
        return None

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def holds(self, origin: Origin, number: int, then: Callable[[], None] | None = None) -> bool:
        """Return whether a message is waiting for authorization. If so, ``then`` is called when that wait ends."""
        for queue in self._waiting.values():
            for records in queue:
                if records.has(origin, number):
                    if then is not None:
                        records.callbacks.append(then)
                    return True
        return False

    def holds_id(self, message_id: str) -> bool:
        """Whether a message whose sender has given it this id is waiting for authorization."""
        return any(message_id in (each.record_group.ids or ()) for queue in self._waiting.values() for each in queue)

    def held_from(self, origin: Origin) -> Iterator[tuple[int, range]]:
        """Yield the receiving agent and the numbers of each record group of a session that waits for authorization."""
        for queue in self._waiting.values():
            for records in queue:
                if records.outbox.origin is origin:
                    group = records.record_group
                    yield group.to_agent, range(records.first, records.first + len(group.payloads))

    def _verdict(self, outbox: Outbox, record_group: RecordGroup) -> bool | None:
        """Whether the policy allows a record group. Returns None if its sender is not known yet."""
        node_id = outbox.origin.node_id
        if record_group.kind in ABOUT_REQUESTS:
            # The requests that these records are about have been checked already.
            return True
        if record_group.kind is not QUEUED:
            return self._access.may_send(
                node_id, record_group.from_agent, record_group.to_agent, max(1, len(record_group.payloads))
            )
        # A QUEUED record is a message for a queue group, so its sender needs the permission to publish.
        # Under a policy, each message is checked, since refusals are counted. Without one, only the sender matters.
        checked = record_group.payloads[:1] if self._access.enforced_or_observed is None else record_group.payloads
        groups = list(map(_group_of, checked))
        verdicts = [self._access.may_publish(node_id, group, record_group.from_agent) for group in groups]
        if None in verdicts:
            return None
        member = record_group.to_agent
        if not all(verdicts) or not all(self._access.may_receive(node_id, group, member) for group in groups):
            return False
        # These messages are not *sealed* (end-to-end encrypted), which a policy can require.
        return all(self._access.may_publish_unsealed(node_id, group) for group in groups)

    def _refuse(self, outbox: Outbox, record_group: RecordGroup, first: int) -> None:
        if record_group.kind is not QUEUED and record_group.to_agent not in self._agents:
            # An agent that has gone has no capabilities, so the policy would refuse even its rightful callers. They
            # must try another agent instead. That reveals nothing, because every member's registry lists all agents.
            self._undeliverable.drop_for_unknown_agent(outbox, record_group, first)
            return
        group = _group_of(record_group.payloads[0]) if record_group.kind is QUEUED and record_group.payloads else None
        text = self._access.explain_message(
            outbox.origin.node_id, record_group.from_agent, record_group.to_agent, group
        )
        is_id_shared = self._access.explain_shared_id(outbox.origin.node_id, record_group.from_agent)
        error_type = AGENT_EXISTS if is_id_shared else REFUSED
        self._undeliverable.refuse(outbox, record_group, first, LossCause.REFUSED, error_type, text)

    def _check_waiting(self, now: float) -> float:
        """Decide on the records whose sender is known by now, and refuse those that have waited too long."""
        for key, waiting in list(self._waiting.items()):
            while waiting:
                records = waiting[0]
                verdict = self._verdict(records.outbox, records.record_group)
                if verdict is None and now < records.until:
                    break
                waiting.popleft()
                self._end_wait(records, verdict)
            if not waiting:
                del self._waiting[key]
        return now if self._waiting else inf

    def _end_wait(self, records: _WaitingRecords, verdict: bool | None) -> None:
        """Deliver or refuse records that have waited. The verdict is None if their sender never became known."""
        outbox = records.outbox
        record_group = records.record_group
        length = len(record_group.payloads)
        if verdict:
            unfinished = self._deliver(
                outbox, record_group, records.first, records.timestamp, records.credit_bytes, records.credit_window
            )
        else:
            unfinished = 0
            # An unknown sender may be forged. That is not counted while this node is *suspended*: it then refuses
            # everything, because it cannot write its audit log.
            if verdict is None and not self._access.is_suspended:
                self._access.count_impostor(outbox.origin.node_id, record_group.from_agent)
            self._refuse(outbox, record_group, records.first)
        # Return the credit of the finished records. The others return theirs when they are handled.
        records.credit_window.release((length - unfinished) * records.credit_bytes)
        for callback in records.callbacks:
            callback()


def _group_of(queued: bytes) -> str:
    """Return the group (the topic) that was published to, with which the payload of a QUEUED record begins."""
    group, _, _ = queued.partition(b"\0")
    return group.decode("utf-8", "replace")
