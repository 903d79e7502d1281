"""Authorizes the durable messages in an inbox (docs/design/14-trust.md)."""

from __future__ import annotations

from zmesh.messaging.durable.forwarding.proofs import certificate_of, has_proof, recall_id_of
from zmesh.messaging.durable.headers import ORIGIN_HEADER, REVOKED_HEADER
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.spans import InboxSpans
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.effects import ReceivedSpan
from zmesh.messaging.protocol.frames import SEALED
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.enforcer import NOBODY, RefusalCause, machine_of
from zmesh.security.standing import Revocation


class InboxPolicy:
    """Decides whether stored messages may be handled, by their sender's standing and by the mesh's access policy.

    The messages of a revoked machine become dead letters, which record that revocation. An administrator overrides it
    by replaying them. The policy still applies then, and so does a later revocation.

    A forwarded span names the real sender's node as its *origin*, and may carry that node's signature as a *proof*.
    """

    def __init__(self, runtime: NodeRuntime, locator: AgentLocator, spans: InboxSpans) -> None:
        self._runtime = runtime
        self._locator = locator
        self._spans = spans

    def check(self, span: ReceivedSpan) -> tuple[ReceivedSpan, bool | None]:
        """Return the longest prefix of a span that gets a single policy decision, and that decision.

        The decision is True for allowed, False for refused, and None if it cannot be made yet.

        If the span was delivered on behalf of another node, this also replaces false sender ids with ``NOBODY``.
        """
        return self.check_stored(span, self._spans.by_row[span.row])

    def check_stored(self, span: ReceivedSpan, stored: StoredSpan) -> tuple[ReceivedSpan, bool | None]:
        """Like ``check``, for messages that need not be in the inbox yet."""
        if stored.origin:
            # The original node can speak only for its own agents.
            stored.senders = [
                sender if self._locator.home_of(sender) in (None, stored.origin) else NOBODY
                for sender in stored.senders
            ]
        if self._is_revoked(stored) or self._is_unproven(stored):
            return span, False

        senders = stored.senders[span.first - stored.first : 1 + span.last - stored.first]
        node_id = stored.sender_node
        certificate = certificate_of(stored)
        if not certificate and self.revocation_of(stored) is not None:
            # The message was replayed. Its sender's agents will not be listed again, so a certificate must decide.
            certificate = self._runtime.access.standing.last_certificate_of(node_id)
            if certificate:
                node_id = machine_of(node_id)
        is_sealed = stored.message_type >= SEALED
        decisions = {
            sender: self._locator.may_send(node_id, sender, stored.to_agent, stored.group, is_sealed, certificate)
            for sender in dict.fromkeys(senders)
        }
        decision = decisions[senders[0]]
        # Waiting for an unlisted sender's record is pointless if its whole machine lacks the right.
        is_unlisted = decision is None and not certificate
        if is_unlisted and not self._runtime.access.may_any_agent_send(node_id, stored.to_agent, stored.group):
            return span, False
        if all(other is decision for other in decisions.values()):
            return span, decision
        prefix_length = next(index for index, sender in enumerate(senders) if decisions[sender] is not decision)
        return span._replace(last=span.first + prefix_length - 1), decision

    def is_revoked(self, span: ReceivedSpan) -> bool:
        """Whether a span is from a revoked machine, and was not replayed in spite of that."""
        return self._is_revoked(self._spans.by_row[span.row])

    def _is_revoked(self, stored: StoredSpan) -> bool:
        revocation = self.revocation_of(stored)
        return revocation is not None and (stored.trace or {}).get(REVOKED_HEADER) != str(revocation.at_ms)

    def revocation_of(self, stored: StoredSpan) -> Revocation | None:
        """The latest revocation of the messages' sender, or of the machine from which that has taken them over."""
        standing = self._runtime.access.standing
        if not standing.may_exclude_anyone():
            return None
        certificate = certificate_of(stored)
        if not certificate and stored.sender_node == stored.from_node:
            certificate = stored.from_certificate
        of_sender = standing.revocation_of(stored.sender_node, stored.timestamp_ms, certificate)
        of_origin = standing.revocation_of((stored.trace or {}).get(ORIGIN_HEADER, ""), stored.timestamp_ms)
        return max(filter(None, (of_sender, of_origin)), key=lambda revocation: revocation.at_ms, default=None)

    def _is_unproven(self, stored: StoredSpan) -> bool:
        """Whether forwarded messages lack a valid proof, which any policy requires."""
        # ``has_proof`` is also true for an invalid proof, whereas ``recall_id_of`` returns "" for one.
        return has_proof(stored) and not recall_id_of(stored) and self._runtime.access.enforced is not None

    def report_refusal(self, span: ReceivedSpan, stored: StoredSpan) -> str:
        """Return why a span is refused. Also count the refusal, unless the policy's rules have done that."""
        access = self._runtime.access
        what = f"publish {stored.group}" if stored.group else f"send agent {stored.to_agent}"
        revocation = self.revocation_of(stored)
        if revocation is not None and self.is_revoked(span):
            access.count_refusal(stored.sender_node, what, span.length, cause=RefusalCause.REVOKED)
            return f"{revocation.reason}: purge this message, or replay it if you trust it"
        if self._is_unproven(stored):
            access.count_refusal(stored.sender_node, what, span.length, cause=RefusalCause.UNPROVEN)
            return f"{stored.sender_node} forwarded the message without its sender's valid signature"
        # The rules count a refusal each time that they are asked, and were asked once for the whole span.
        for number in range(span.first + 1, span.last + 1):
            self.check(span._replace(first=number, last=number))
        sender = stored.senders[span.first - stored.first]
        return access.explain_message(stored.sender_node, sender, stored.to_agent, stored.group)
