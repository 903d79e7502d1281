"""The mesh's policy on one node: puts it in force, and asks other nodes which policy they have.

The authority signs the policy, and ``AccessControl`` decides by it. Nodes of earlier versions enforce no policy, which
their records show.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from zmesh.errors import NetworkError, UsageError
from zmesh.incidents import IncidentKind
from zmesh.messaging.agent import Messenger
from zmesh.messaging.data_plane import DataPlane
from zmesh.messaging.dispatcher import Questions
from zmesh.messaging.link import Link
from zmesh.messaging.outbox import Outbox
from zmesh.registry.registry import Registry
from zmesh.security.access import NodePolicy, PolicyStatus, Refusal, explain_refusal, machine_of
from zmesh.security.policy.file import PolicyError, read_policy
from zmesh.security.policy.order import PolicyOrder
from zmesh.security.policy.rules import Act
from zmesh.security.policy.sentences import PolicyAnswer, PolicySentence, ask_policy, parse_sentence
from zmesh.wire.data import MAX_DETAIL_CHARS, MAX_REFUSALS, AskPolicy, PolicyReport, RefusalsLeft

logger = logging.getLogger("zmesh.policy")
ANSWER_S: Final = 2.0  # for the report of one node
MAX_INHERITED: Final = 2**32  # refusals of one kind from one node, so that the sum fits into a report
POLL_S: Final = 0.05  # between two checks how many nodes have a new policy


class MeshPolicy:
    """Puts policies in force, and reports their status. Used on the event loop's thread."""

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        messenger: Messenger,
        link_to: Callable[[str], Link],
        order: PolicyOrder | None,
    ) -> None:
        """``order`` is the policy that this machine had when the node started."""
        self._runtime = plane.runtime
        self._access = plane.runtime.access
        self._registry, self._messenger, self._link_to = registry, messenger, link_to
        self._questions = Questions(self._runtime, plane.dispatcher, PolicyReport)
        self._order: PolicyOrder | None = None
        plane.dispatcher.register_note(AskPolicy, self._asked)
        plane.dispatcher.register_note(RefusalsLeft, self._inherit)
        if order is not None:
            self.take(order)

    def take(self, order: PolicyOrder) -> None:
        """Put a policy in force. If this version cannot read it, the previous one stays in force."""
        try:
            policy = read_policy(order.text, is_signed=True) if order.text else None
        except PolicyError as error:
            reason = f"this version of zmesh does not understand the mesh's policy, and keeps the previous one: {error}"
            self._runtime.incidents.begin(IncidentKind.POLICY_NOT_UNDERSTOOD, source=order.by, reason=reason)
            return
        for author in self._runtime.incidents.sources(IncidentKind.POLICY_NOT_UNDERSTOOD):
            self._runtime.incidents.end(IncidentKind.POLICY_NOT_UNDERSTOOD, source=author)
        self._order = order
        self._access.install(policy, is_observing=order.is_observed)
        self._messenger.policy_changed()
        for agent in self._registry.agents_of(self._runtime.node_id).values():
            self.warn_of(agent.capabilities)
        what = "is observed" if order.is_observed else "is in force"
        logger.info("policy %d of %s %s", order.number, order.by, what if order.text else "allows everything")

    def warn_of(self, capabilities: Iterable[str]) -> None:
        """Warn if the policy forbids this node to offer these capabilities, since its agents then get no requests."""
        own = self._runtime.node_id
        for capability in capabilities:
            if not self._access.may_offer(own, capability):
                logger.warning("no agent here gets work: %s", explain_refusal(own, Act.OFFER, capability))

    @property
    def is_in_force(self) -> bool:
        """Whether a policy is in force that can refuse requests."""
        return self._access.policy is not None and not self._access.is_observing

    def explain(self, question: str) -> tuple[PolicySentence, PolicyAnswer]:
        """See ``AgentNetwork.explain_policy``."""
        policy = self._access.policy
        if policy is None:
            raise UsageError("there is no policy: every node may do everything")
        sentence = parse_sentence(question, policy)
        is_there = sentence.who not in policy.parties and sentence.who in self._registry.names()
        return sentence, ask_policy(policy, sentence, self._access.actor_of(sentence.who) if is_there else None)

    # -- status on all nodes -------------------------------------------------------------------------------------------

    async def status(self) -> PolicyStatus:
        """The present policy, and which nodes have it."""
        own = self._runtime.node_id
        records = [record for record in self._registry._records_here() if not record.client]
        asked = [record.node_id for record in records if record.has_policies and record.node_id != own]
        nodes = await asyncio.gather(*map(self._ask, asked))
        nodes += [self._own()] if own in [record.node_id for record in records] else []  # as it is after the wait
        nodes += [NodePolicy(record.node_id, enforces=False) for record in records if not record.has_policies]
        nodes.sort(key=lambda node: node.node_id)
        order = self._order
        if order is None:
            return PolicyStatus(0, "", False, "", 0, tuple(nodes))
        text = order.text.decode("utf-8-sig", "replace")
        return PolicyStatus(order.number, text, order.is_observed, order.by, order.at_ms, tuple(nodes))

    async def wait_until_everywhere(self, number: int, timeout_s: float) -> PolicyStatus:
        """Wait until this policy is in force on all nodes that enforce policies, for ``timeout_s`` at most."""
        until = self._runtime.clock() + timeout_s
        while True:
            status = await self.status()
            if (status.number >= number and not status.missing) or self._runtime.clock() >= until:
                return status
            await asyncio.sleep(POLL_S)

    def _own(self) -> NodePolicy:
        number = self._order.number if self._order is not None else 0
        return NodePolicy(self._runtime.node_id, number, refusals=tuple(self._access.refusals()[:MAX_REFUSALS]))

    async def _ask(self, node_id: str) -> NodePolicy:
        try:
            async with asyncio.timeout(self._runtime.patient(ANSWER_S)):
                said = await self._questions.ask(self._link_to(node_id), AskPolicy)
        except (TimeoutError, NetworkError):
            return NodePolicy(node_id)
        return NodePolicy(node_id, said.number, refusals=tuple(Refusal(*refusal) for refusal in said.refusals))

    def _asked(self, outbox: Outbox, note: AskPolicy) -> None:
        order = self._order
        own = self._own()
        is_administrator = order is not None and self._administers(outbox.origin.node_id, order)
        shown = own.refusals if is_administrator else ()
        refusals = [(each.node, each.what[:MAX_DETAIL_CHARS], each.count) for each in shown]
        if outbox.closed is None:
            outbox.append_note(PolicyReport(note.ticket, own.number, refusals))

    def _administers(self, node_id: str, order: PolicyOrder) -> bool:
        """Whether a node may see the refusals: it is an administrator, or on the machine that signed the policy."""
        return machine_of(node_id) == machine_of(order.by) or self._access.is_granted(node_id, Act.ADMINISTER)

    # -- refusals of programs that end ---------------------------------------------------------------------------------

    def leave(self) -> None:
        """Pass what was refused to this machine on to a node that stays, so that short programs are listed too.

        That is the oldest node of this machine, or else of those that may see refusals.
        """
        own, order = self._runtime.node_id, self._order
        machine = machine_of(own)
        refusals = [(each.what[:MAX_DETAIL_CHARS], each.count) for each in self._own().refusals if each.node == machine]
        if order is None or not refusals:
            return
        heirs = [
            (not is_near, record.incarnation, record.node_id)
            for record in self._registry.records_up()
            if record.has_policies and not record.client and record.node_id != own
            if (is_near := machine_of(record.node_id) == machine) or self._administers(record.node_id, order)
        ]
        if heirs:
            with suppress(NetworkError):  # that node is leaving too
                self._link_to(min(heirs)[-1]).append_note(RefusalsLeft(order.number, refusals))

    def _inherit(self, outbox: Outbox, note: RefusalsLeft) -> None:
        if self._order is None or self._order.number != note.number:
            return
        sender = outbox.origin.node_id
        has_log = not any(record.node_id == sender and record.client for record in self._registry.records_up())
        for what, count in note.refusals:
            self._access.count_refusal(sender, what, min(count, MAX_INHERITED), is_logged=has_log)
