"""Puts the mesh's policy in force on this node, and asks other nodes for their current and past policies.

The authority signs the policy, and ``AccessControl`` decides by it.

Besides the *enforced* policy, there may be an *observed* one for a dry run: nodes only count what it would decide
differently. A ``Refusal`` counts how often one node was denied one action.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import query_each
from zmesh.base.process.threads import in_thread
from zmesh.base.text_files import decode_text
from zmesh.errors import NetworkError, ProtocolViolation, UsageError
from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, MAX_REFUSALS, AskPolicy, PolicyReport, RefusalsLeft
from zmesh.registry.registry import Registry
from zmesh.security.policy.dry_run import texts_of
from zmesh.security.policy.enforcer import (
    ALLOWS,
    OTHERS,
    REFUSES,
    NodePolicy,
    PolicyStatus,
    Refusal,
    RefusalCause,
    UnauditedRefusal,
    machine_of,
)
from zmesh.security.policy.history import MAX_VERSIONS, changes_among
from zmesh.security.policy.parser import PolicyError, read_policy
from zmesh.security.policy.rules import Act, Policy
from zmesh.security.policy.sentences import PolicyAnswer, PolicySentence, ask_policy, parse_sentence
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.policy.terms import is_discarded, is_valid
from zmesh.security.rulings_file import Rulings

logger = logging.getLogger("zmesh.policy")
# How long one node may take to report its policy.
REPORT_TIMEOUT_S: Final = 2.0
# The limit on the refusals of one kind that a leaving node passes on, so that their sum fits into a report.
MAX_INHERITED: Final = 2**32
# How often to check which nodes have a new policy.
POLL_INTERVAL_S: Final = 0.05
# A policy of this size is parsed within a few milliseconds. Larger ones are parsed on another thread.
READ_AT_ONCE_BYTES: Final = 8192
# A report has three lists, in this order: actual refusals, what the observed policy would refuse, and what it would
# allow.
REFUSAL_KINDS: Final = ("", REFUSES, ALLOWS)


class _ParsedOrder(NamedTuple):
    """The policies of an order. Each is None if the order has none, or an error if this version cannot parse it."""

    enforced: Policy | PolicyError | None
    observed: Policy | PolicyError | None


def _parse(texts: tuple[bytes, bytes]) -> _ParsedOrder:
    def read(text: bytes) -> Policy | PolicyError | None:
        try:
            return read_policy(text, is_signed=True) if text else None
        except PolicyError as error:
            return error

    return _ParsedOrder(*map(read, texts))


class MeshPolicy:
    """Puts policies in force, and reports their status. Used on the event loop's thread.

    A policy arrives from the control plane as a signed *order*, which has the text of the enforced policy, and perhaps
    that of an observed one for a dry run. This class parses the texts, large ones on a thread, and installs them in
    ``AccessControl``. It also answers and sends the requests for each node's policy, refusals and policy history.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        agent_manager: AgentManager,
        rpc: NodeRpc,
        rulings: Rulings,
    ) -> None:
        """Register the request handlers. ``rulings`` are the CA's signed decisions that this machine has stored."""
        self._runtime = plane.runtime
        self._access = plane.runtime.access
        self._registry = registry
        self._rpc = rpc
        self._rulings = rulings
        self._order: PolicyOrder | None = None
        # The texts of the enforced policy and of the observed one.
        self._texts = b"", b""
        # Nodes compare this checksum to tell whether they have the same order. It covers the text and ``is_observed``.
        self._digest = 0
        # While a large order is being parsed, this field holds the newest order that has arrived.
        self._pending_order: PolicyOrder | None = None
        # The numbers of the latest orders that had a dry run, and enforced no policy.
        self._dry_runs: deque[int] = deque(maxlen=MAX_VERSIONS)
        plane.dispatcher.register_control(AskPolicy, self._handle_request)
        plane.dispatcher.register_control(RefusalsLeft, self._take_over_refusals)
        self._access.on_policy.append(agent_manager.policy_changed)

    async def start(self, order: PolicyOrder | None) -> None:
        """Put the policy in force that this machine has stored, before the node accepts anything."""
        if order is not None and _is_large(order):
            self._pending_order = order
            await self._parse_newest()
        elif order is not None:
            self.take(order)

    def take(self, order: PolicyOrder) -> None:
        """Put a policy in force. A large one takes effect later, when it has been parsed.

        Orders never overtake each other. If orders 8 and 9 arrive while a large order 7 is being parsed, each replaces
        ``_pending_order``, however small it is. ``_parse_newest`` then discards 7, and installs only 9.
        """
        if self._pending_order is not None:
            self._pending_order = order
        elif _is_large(order):
            self._pending_order = order
            # The old policy is outdated, so admit no further nodes until the new one is installed.
            self._access.begin_policy_change({record.node_id for record in self._registry.records_up()})
            self._runtime.tasks.spawn(self._parse_newest(), "reading the policy")
        else:
            texts = texts_of(order)
            self._install(order, texts, _parse(texts))

    async def _parse_newest(self) -> None:
        """Parse ``_pending_order`` on a thread and install it. Start again if a newer order has arrived meanwhile."""
        try:
            while (order := self._pending_order) is not None:
                texts = await in_thread(texts_of, order)
                parsed = await in_thread(_parse, texts)
                if order is self._pending_order:
                    self._pending_order = None
                    self._install(order, texts, parsed)
        finally:
            self._pending_order = None

    def _install(self, order: PolicyOrder, texts: tuple[bytes, bytes], parsed: _ParsedOrder) -> None:
        """Install the policies of an order. If this version cannot parse the enforced one, the previous one stays."""
        incidents = self._runtime.incidents
        enforced, observed = parsed
        for author in incidents.sources(IncidentKind.POLICY_NOT_UNDERSTOOD):
            incidents.end(IncidentKind.POLICY_NOT_UNDERSTOOD, source=author)
        if isinstance(enforced, PolicyError):
            reason = (
                "this version of zmesh cannot parse the new mesh policy, so this node keeps enforcing the previous "
                f"one: {enforced}"
            )
            incidents.begin(IncidentKind.POLICY_NOT_UNDERSTOOD, source=order.by, reason=reason)
            self._access.cancel_policy_change()
            return
        if isinstance(observed, PolicyError):
            reason = (
                "this version of zmesh cannot parse the observed (dry-run) policy, so this node counts no violations "
                f"of it: {observed}"
            )
            incidents.begin(IncidentKind.POLICY_NOT_UNDERSTOOD, source=order.by, reason=reason)
            observed = None
        if self._is_client(self._runtime.node_id):
            # The new policy resets the refusals, and a client has no audit log that would have them.
            self.hand_over_refusals()
        if observed and not enforced:
            self._dry_runs.append(order.number)
        self._order = order
        self._texts = texts
        self._digest = zlib.crc32(order.text, order.is_observed)
        self._access.install(enforced, observed=observed)
        if enforced:
            what = "is in force"
        elif observed:
            what = "is observed"
        else:
            what = "allows everything"
        beside = ", and another is observed" if enforced and observed else ""
        logger.info("policy %d, signed by %s, %s%s", order.number, order.by, what, beside)

    @property
    def number(self) -> int:
        """The number of this node's policy, or 0 if it has none."""
        return self._order.number if self._order is not None else 0

    @property
    def is_in_force(self) -> bool:
        """Whether a policy is in force that can refuse requests."""
        return self._access.enforced is not None

    def explain(self, question: str) -> tuple[PolicySentence, PolicyAnswer]:
        """Parse a sentence such as "phone may ask lights", and return it with what the policy decides."""
        policy = self._access.enforced_or_observed
        if policy is None:
            raise UsageError("there is no access policy, so every node is allowed to do everything")
        sentence = parse_sentence(question, policy)
        # If the subject is a node of the mesh, and no name that the policy defines, judge it as that node.
        is_about_node = sentence.who not in policy.parties and sentence.who in self._registry.names()
        return sentence, ask_policy(policy, sentence, self._access.actor_of(sentence.who) if is_about_node else None)

    # -- status on all nodes -------------------------------------------------------------------------------------------

    async def status(self) -> PolicyStatus:
        """The present policy, and which nodes have it."""
        own = self._runtime.node_id
        records = [record for record in self._registry.table.present_records() if not record.client]
        asked = [record.node_id for record in records if record.node_id != own]
        nodes = await query_each(self._fetch_status, asked, self._runtime.with_min_wait(REPORT_TIMEOUT_S), NodePolicy)
        if any(record.node_id == own for record in records):
            # This node's status is read last, because its policy may have changed during the wait.
            nodes.append(self._own_status())
        nodes.sort(key=lambda node: node.node_id)
        order = self._order
        if order is None:
            return PolicyStatus(0, "", False, "", 0, tuple(nodes))
        in_force, observed = (decode_text(text, errors="replace") for text in self._texts)
        is_observed = bool(observed) and not in_force
        return PolicyStatus(
            order.number, in_force or observed, is_observed, order.by, order.at_ms, tuple(nodes), observed
        )

    async def wait_until_everywhere(self, number: int, timeout_s: float) -> PolicyStatus:
        """Wait until this policy is in force on all nodes, for ``timeout_s`` at most.

        While this node is still parsing a large policy, the wait continues past the timeout. Otherwise the result would
        describe the previous policy.
        """
        until = self._runtime.clock() + timeout_s
        while True:
            status = await self.status()
            is_late = self._runtime.clock() >= until and self._pending_order is None
            if (status.number >= number and not status.missing) or is_late:
                return status
            await asyncio.sleep(POLL_INTERVAL_S)

    def _own_status(self) -> NodePolicy:
        refusals = self._access.refusals()
        return NodePolicy(self._runtime.node_id, self.number, refusals=tuple(chain(*_by_kind(refusals))))

    async def _fetch_status(self, node_id: str) -> NodePolicy:
        report = await self._request_report(node_id, AskPolicy)
        if report is None:
            return NodePolicy(node_id)
        lists = zip(REFUSAL_KINDS, (report.refusals, report.would_refuse, report.would_allow), strict=True)
        refusals = (Refusal(*refusal, observed=kind) for kind, listed in lists for refusal in listed)
        differs = report.number != self.number or report.digest != self._digest
        return NodePolicy(node_id, report.number, refusals=tuple(refusals), differs=differs)

    async def _request_report(self, node_id: str, question: Callable[[int], AskPolicy]) -> PolicyReport | None:
        try:
            async with asyncio.timeout(self._runtime.with_min_wait(REPORT_TIMEOUT_S)):
                return await self._rpc.call(node_id, question, PolicyReport)
        except TimeoutError, NetworkError:
            return None

    # -- the history ---------------------------------------------------------------------------------------------------

    async def history(self) -> list[PolicyOrder]:
        """Return the past policies: those of this machine, completed with those that only other machines have."""
        rulings = self._rulings
        await in_thread(rulings.refresh)
        orders = await in_thread(own_history, rulings)
        for node_id, numbers in (await self._policy_numbers_by_node()).items():
            for number in numbers[-MAX_VERSIONS:]:
                if number not in orders:
                    fetched = await self._request_report(node_id, partial(AskPolicy, wanted=number))
                    if fetched is None:
                        break
                    order = await in_thread(_valid_order_in, rulings, fetched.wanted)
                    if order is not None:
                        orders[order.number] = order
        newest = rulings.policy.order.number if rulings.policy is not None else 0
        return await in_thread(changes_among, [order for order in orders.values() if order.number <= newest])

    async def _policy_numbers_by_node(self) -> dict[str, Sequence[int]]:
        """Ask the other machines which past policies they have. Nodes that do not answer are left out."""
        own = self._runtime.node_id
        records = [record for record in self._registry.records_up() if not record.client]
        # The nodes of a machine share their history, so only one of them is asked.
        nodes = {machine_of(record.node_id): record.node_id for record in records}
        asked = [node_id for machine, node_id in nodes.items() if machine != machine_of(own)]
        reports = await query_each(
            lambda name: self._request_report(name, partial(AskPolicy, wants_history=True)),
            asked,
            self._runtime.with_min_wait(REPORT_TIMEOUT_S),
            lambda _name: None,
        )
        return {node_id: report.history for node_id, report in zip(asked, reports, strict=True) if report is not None}

    # -- answering other nodes -----------------------------------------------------------------------------------------

    def _handle_request(self, reply_to: Outbox, request: AskPolicy) -> None:
        order = self._order
        asker = reply_to.origin.node_id
        is_administrator = order is not None and self._may_see_refusals(asker, order)
        # ``wants_history`` asks for the numbers of past policies, and ``wanted`` for the policy with that number.
        asks_for_history = request.wants_history or request.wanted
        if asks_for_history and (is_administrator or self._access.may_on_some_target(asker, Act.ADMINISTER)):
            self._runtime.tasks.spawn(self._send_history(reply_to, request))
            return
        refusals = self._access.refusals() if is_administrator else []
        refused, would_refuse, would_allow = map(_as_reported, _by_kind(refusals))
        if reply_to.closed is None:
            reply_to.append_control(
                PolicyReport(request.request_id, self.number, refused, would_refuse, would_allow, digest=self._digest)
            )

    async def _send_history(self, reply_to: Outbox, request: AskPolicy) -> None:
        def read() -> tuple[list[int], bytes]:
            self._rulings.refresh()
            history = self._rulings.history
            return history.numbers(), history.signed(request.wanted)

        # If the files cannot be read, the asker still gets the history from other machines.
        with suppress(NetworkError):
            numbers, wanted = await in_thread(read)
            if reply_to.closed is None:
                reply_to.append_control(
                    PolicyReport(request.request_id, self.number, history=numbers, wanted=wanted, digest=self._digest)
                )

    def _may_see_refusals(self, node_id: str, order: PolicyOrder) -> bool:
        """Whether a node may see the refusals: it is an administrator, or on the machine that signed the policy."""
        return machine_of(node_id) == machine_of(order.by) or self._access.is_granted(node_id, Act.ADMINISTER)

    # -- refusals of programs that end ---------------------------------------------------------------------------------

    def hand_over_refusals(self) -> None:
        """Hand this machine's refusals to a node that stays, so that those of short-lived programs are listed too."""
        order = self._order
        machine = machine_of(self._runtime.node_id)
        refusals = [refusal for refusal in self._access.refusals() if refusal.node == machine]
        if order is None or not refusals:
            return
        refused, would_refuse, would_allow = map(_as_handed_over, _by_kind(refusals))
        successor = self._choose_successor(order)
        if successor is not None:
            # The successor may be leaving too.
            with suppress(NetworkError):
                self._rpc.notify(successor, RefusalsLeft(order.number, refused, would_refuse, would_allow))

    def _choose_successor(self, order: PolicyOrder) -> str | None:
        """Return the oldest other node of this machine, or else the oldest node that may see refusals."""
        own = self._runtime.node_id
        machine = machine_of(own)
        successors = []
        for record in self._registry.records_up():
            if record.client or record.node_id == own:
                continue
            is_remote = machine_of(record.node_id) != machine
            if not is_remote or self._may_see_refusals(record.node_id, order):
                successors.append((is_remote, record.incarnation, record.node_id))
        if not successors:
            return None
        _, _, node_id = min(successors)
        return node_id

    def _take_over_refusals(self, reply_to: Outbox, request: RefusalsLeft) -> None:
        """Take over a node's refusals. Those of another policy than the present one are only audited."""
        sender = reply_to.origin.node_id
        # A client has no audit log. Any other node logs its refusals itself.
        has_log = not self._is_client(sender)
        for kind, listed in zip(
            REFUSAL_KINDS, (request.refusals, request.would_refuse, request.would_allow), strict=True
        ):
            for what, reported in listed:
                count = min(reported, MAX_INHERITED)
                if self._order is not None and self._order.number == request.number:
                    self._access.count_refusal(sender, what, count, is_logged=has_log, observed=kind)
                elif not has_log:
                    is_only_observed = kind == REFUSES or request.number in self._dry_runs
                    refusal = UnauditedRefusal(machine_of(sender), what, RefusalCause.NO_GRANT, is_only_observed)
                    self._access.audit_refusal(refusal, count)

    def _is_client(self, node_id: str) -> bool:
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.record.client


def _is_large(order: PolicyOrder) -> bool:
    """Whether an order must be parsed on a thread. A short order can hold a long observed policy, compressed."""
    if len(order.text) > READ_AT_ONCE_BYTES:
        return True
    _, observed = texts_of(order)
    return len(observed) > READ_AT_ONCE_BYTES


def _by_kind(refusals: list[Refusal]) -> list[list[Refusal]]:
    """Split refusals into one list per kind. In a list that is too long, the last entry sums up the rarest ones."""
    lists = [[refusal for refusal in refusals if refusal.observed == kind] for kind in REFUSAL_KINDS]
    for kind, listed in zip(REFUSAL_KINDS, lists, strict=True):
        if len(listed) > MAX_REFUSALS:
            last = MAX_REFUSALS - 1
            others = sum(refusal.count for refusal in listed[last:])
            listed[last:] = [Refusal(OTHERS, "", others, kind)]
    return lists


def _as_reported(refusals: list[Refusal]) -> list[tuple[str, str, int]]:
    """Convert refusals to the entries of a ``PolicyReport``."""
    return [(refusal.node, _short_description(refusal), refusal.count) for refusal in refusals]


def _as_handed_over(refusals: list[Refusal]) -> list[tuple[str, int]]:
    """Convert refusals to the entries of a ``RefusalsLeft``, which are all about the sender's machine."""
    return [(_short_description(refusal), refusal.count) for refusal in refusals]


def _short_description(refusal: Refusal) -> str:
    return refusal.what[:MAX_DETAIL_CHARS]


def own_history(rulings: Rulings) -> dict[int, PolicyOrder]:
    """The orders of this machine's history by number, without discarded ones that are no longer in force. Blocks.

    A *delegate* is a machine that the root CA allows to sign policies. Its policy is *discarded* if the root CA had not
    received it when the delegation ended. The ``book``, a copy of the rulings, tells that.
    """
    book = rulings.book()
    kept = (policy for policy in rulings.past_policies() if policy == rulings.policy or not is_discarded(policy, book))
    return {policy.order.number: policy.order for policy in kept}


def _valid_order_in(rulings: Rulings, signed: bytes) -> PolicyOrder | None:
    """Decode a signed order from another node, or return None if the order is invalid. Blocks.

    The order must be valid now, and not merely at its own date, because a former delegate can sign with any date.
    """
    with suppress(ProtocolViolation):
        policy = rulings.read_policy(signed)
        if is_valid(policy, rulings.book()):
            return policy.order
    return None
