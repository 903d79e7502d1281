"""Stored messages that nobody attends to.

The sender of a job gives it to another agent if the first one is gone or stuck. If the sender is gone too,
``OrphanedWork`` does that in its place: it moves the job from this node's inbox to its outbox. ``WaitingMessages``
names the messages that still wait for an agent after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Final

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.messaging.context import NodeContext
from zmesh.messaging.durable.receiver import SUSPENSION_S, DurableInbox
from zmesh.messaging.durable.sender import (
    LOOK_S,
    MOVED_AT_ONCE,
    AgentLocator,
    DurableOutbox,
    GroupQueue,
    may_overtake,
    wanted_of,
)
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.protocol.durable import ReceivedSpan, SequenceKey

UNATTENDED_S: Final = (
    5.0  # for a sender to move its jobs itself, or to be found by a node that has started or was cut off
)
RECALL_S: Final = 3 * LOOK_S  # a sender that has asked for a stream within this time is attending to it
WAITING_S: Final = 15.0  # messages that have waited so long for an absent agent are a problem; a restart is quicker
STUCK_S: Final = 120.0  # without a sign of work, while messages wait; longer than for others, since jobs take long
REVIEW_S: Final = 2.0
NAMED: Final = 3  # messages in the text of a problem


class OrphanedWork:
    """Sends the jobs in the inbox to other agents, if their own agent is gone or stuck and their sender does not."""

    def __init__(self, runtime: NodeContext, mesh: AgentLocator, inbox: DurableInbox, outbox: DurableOutbox) -> None:
        self._runtime = runtime
        self._mesh = mesh
        self._inbox = inbox
        self._outbox = outbox
        self._since: dict[SequenceKey, float] = {}  # streams whose agent or sender is away, and that others could do
        self._moving: dict[SequenceKey, None] = {}
        self._look_at = 0.0
        self._at_once = MOVED_AT_ONCE  # runs; fewer while the disk has little room

    def handle_timeout(self, now: float) -> float:
        if now < self._look_at:
            return self._look_at
        self._look_at = now + LOOK_S
        before = self._since
        self._since = {}
        streams = self._inbox.shared_streams()
        for stream, sender in streams.items():
            is_served = self._inbox.machine.is_served(stream.to_agent)
            has_sender = self._mesh.is_there(sender)
            if (is_served and has_sender) or not any(self._jobs(stream, is_served=is_served, with_first=True)):
                continue
            since = self._since[stream] = before.get(stream, now)
            if has_sender and stream not in before:
                self._inbox.ask(stream)  # it may have moved them already
            if now - since < UNATTENDED_S or stream in self._moving:
                continue
            if has_sender and self._is_attended(now, stream):
                continue
            if self._stop(now, stream):
                self._moving[stream] = None
                self._runtime.tasks.spawn(self._take_over(stream, is_served=is_served))
        return self._look_at if streams else inf

    def _is_attended(self, now: float, stream: SequenceKey) -> bool:
        """Whether a sender that is there cares for a stream. It does not if it has lost the jobs with its disk."""
        recalled_at = self._inbox.recalled_at.get(stream)
        return self._mesh.home_of(stream.to_agent) is not None or (
            recalled_at is not None and now - recalled_at < RECALL_S
        )

    def _stop(self, now: float, stream: SequenceKey) -> bool:
        """Suspend a stream, unless its agent makes progress."""
        machine = self._inbox.machine
        if self._inbox.release(now, stream) is not None:  # the handler of an agent that was closed may still run
            return True
        return not machine.is_served(stream.to_agent) and machine.suspend(now, stream, SUSPENSION_S)

    def _jobs(
        self, stream: SequenceKey, *, is_served: bool, with_first: bool = False
    ) -> Iterable[tuple[ReceivedSpan, list[int]]]:
        """The waiting runs of a stream that other agents could do, each with these agents.

        ``with_first``: also the run that is handed out, of which some messages may not have begun.
        """
        machine = self._inbox.machine
        found = dict[tuple[object, ...], list[int]]()
        for run in machine.unended_runs(stream) if with_first else machine.waiting_runs(stream):
            stored = self._inbox.stored_of(run)
            if not run.is_shared:
                continue
            if (key := (stored.wanted, stored.group, stored.sender_node, *dict.fromkeys(stored.senders))) not in found:
                found[key] = self._workers(stored, is_served=is_served)
            if found[key]:
                yield run, found[key]

    def _workers(self, stored: StoredSpan, *, is_served: bool) -> list[int]:
        try:
            if is_served and not may_overtake(stored.wanted):
                return []
            workers = self._mesh.workers(wanted_of(stored.wanted), stored.senders[0])
        except msgspec.DecodeError:  # earlier versions do not say what a job was sent to
            return []
        others = [one for one in workers if one != stored.to_agent and self._mesh.may_pass_on(stored, one)]
        if not may_overtake(stored.wanted):  # the jobs of one key stay together
            chosen = self._mesh.stand_in(wanted_of(stored.wanted), stored.senders[0])
            return [one for one in others if one == chosen] or others[:1]
        return [one for one in others if self._mesh.home_of(one) == self._runtime.node_id and not is_served] or others

    async def _take_over(self, stream: SequenceKey, *, is_served: bool) -> None:
        """Store some jobs in the outbox, then delete them from the inbox. After a crash between, both have them."""
        machine = self._inbox.machine
        stored = []
        at_once = self._at_once
        try:
            # A job that waits for its next attempt stays.
            busy = machine.blocked_after(self._runtime.clock(), stream, 0.0) if is_served else None
            jobs = (job for job in self._jobs(stream, is_served=is_served) if job[0].first > (busy or 0))
            copies = [(run, workers, await self._inbox.copy_of(run)) for run, workers in list(islice(jobs, at_once))]
            for _, _, copy in copies:
                if copy is not None and not is_served:
                    copy.is_suspect = True  # it may have killed the last process before its attempt was counted
            storing = {
                run: self._outbox.take_over(copy, min(workers, key=self._outbox.work_of))
                for run, workers, copy in copies
                if copy is not None
            }
            outcomes = await asyncio.gather(*storing.values(), return_exceptions=True)
            stored = [run for run, outcome in zip(storing, outcomes, strict=True) if not isinstance(outcome, Exception)]
            self._at_once = 1 if len(stored) < len(storing) else min(2 * at_once, MOVED_AT_ONCE)
            if len(stored) == at_once:
                self._look_at = 0.0  # there are more
                self._runtime.timers.wake()
        finally:
            del self._moving[stream]
            self._inbox.give_away(stream, stored)


class WaitingMessages:
    """Keeps a problem for each absent or stuck agent that messages in the journal have been waiting for."""

    def __init__(self, runtime: NodeContext, inbox: DurableInbox, outbox: DurableOutbox) -> None:
        self._incidents = runtime.incidents
        self._access = runtime.access
        self._inbox = inbox
        self._outbox = outbox
        self._since: dict[int, float] = {}  # by agent
        self._named: list[int] = []
        self._stuck: list[str] = []  # the sources of problems
        self._review_at = 0.0

    def handle_timeout(self, now: float) -> float:
        if now < self._review_at:
            return self._review_at
        self._review_at = now + REVIEW_S
        unserved = self._inbox.machine.unserved()
        unreached = self._outbox.unreached()
        self._since = {agent: self._since.get(agent, now) for agent in (*unserved, *unreached)}
        overdue = {agent for agent, since in self._since.items() if now - since >= WAITING_S}
        waiting = self._find(overdue.intersection(unserved), overdue.intersection(unreached))
        for agent in self._named:
            if agent not in waiting:
                self._incidents.end(IncidentKind.MESSAGES_WAITING, source=str(agent))
        self._named = list(waiting)
        for agent, runs in waiting.items():
            reason = _explain(agent, runs)
            if self._access.policy is not None and any(run.wanted or run.origin for run, _ in runs):
                reason += ", on this node unless the policy lets this node send such jobs to others"
            self._incidents.begin(IncidentKind.MESSAGES_WAITING, source=str(agent), reason=reason)
        self._review_stuck(now)
        return self._review_at if self._since or self._inbox.has_unfinished else inf

    def _review_stuck(self, now: float) -> None:
        stuck = {
            f"durable messages for agent {agent}": (
                f"durable messages wait for agent {agent}, which has shown no sign of work on {message_id} for "
                f"{silent_s:.0f} s: give its work a timeout, let it await message.progress(), or start its reader"
            )
            for agent, message_id, silent_s in self._inbox.held_up(now, STUCK_S)
        }
        for source in self._stuck:
            if source not in stuck:
                self._incidents.end(IncidentKind.HANDLERS_STUCK, source=source)
        self._stuck = list(stuck)
        for source, reason in stuck.items():
            self._incidents.begin(IncidentKind.HANDLERS_STUCK, source=source, reason=reason)

    def _find(self, received: set[int], unsent: set[int]) -> dict[int, list[tuple[StoredSpan, str]]]:
        """The runs for these agents in the inbox and in the outbox, each with what it was sent to."""
        waiting: dict[int, list[tuple[StoredSpan, str]]] = {}
        # Members of groups may be away, and their copies expire.
        for run in self._inbox.all_stored() if received else ():
            if run.to_agent in received and (run.wanted or not (run.group and run.expires_ms)):
                waiting.setdefault(run.to_agent, []).append((run, run.wanted))
        for run in self._outbox.all_stored() if unsent else ():
            if run.to_agent in unsent and (run.second_text or not run.group):
                waiting.setdefault(run.to_agent, []).append((run, run.second_text))
        return waiting


def _explain(agent: int, runs: list[tuple[StoredSpan, str]]) -> str:
    """``runs`` have what they were sent to, or "" for the agent itself."""
    count = sum(len(run.senders) - run.ended_behind for run, _ in runs)
    ids = list(islice((each for run, _ in runs for each in run.ids()), NAMED))
    remedy = " or ".join(_remedy(agent, text) for text in islice(dict.fromkeys(text for _, text in runs), NAMED))
    return (
        f"durable messages on this node's disk wait for agent {agent}, which is not there ({count:,}: "
        f"{', '.join(ids)}{', ...' if count > NAMED else ''}): start {remedy}"
    )


def _remedy(agent: int, text: str) -> str:
    try:
        wanted = wanted_of(text)
    except msgspec.DecodeError:
        return f"an agent with the id {agent}"
    if isinstance(wanted, GroupQueue):
        return f"a member of the queue {wanted.name!r} of the group {wanted.pattern!r}"
    return f"an agent with the capability {wanted.name!r}"
