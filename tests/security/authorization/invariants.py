"""One checker for each property. Each reads only the history, and yields its violations."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from math import inf

from tests.security.authorization import policy as oracle
from tests.security.authorization.history import Delivery, History, Message, Process
from tests.security.authorization.plan import DIRECT, DURABLE, QUEUED, TOPIC_OF, Kind
from tests.security.authorization.policy import Policy
from zmesh import Capability, MessageRefused, Refused
from zmesh.security import AuditEntry, AuditEvent
from zmesh.testing.conditions import EPOCH_MS

# A node writes its refusals to the audit log at this interval, so a kill can lose the last ones.
AUDIT_DELAY_S = 5.0
# Within this time after its start, a process knows all nodes and they know it.
JOIN_S = 1.5


@dataclass(frozen=True)
class Violation:
    rule: str
    detail: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.detail}"


def check_all(history: History) -> Iterator[Violation]:
    for check in check_rights, check_addresses, check_delivery, check_refusals, check_audit, check_roles:
        yield from check(history)


def check_rights(history: History) -> Iterator[Violation]:
    """No handler runs for a sender, or on a machine, that its node knows to lack the right.

    A policy does not isolate the programs of one machine from each other.
    """
    for message, delivery in _deliveries(history):
        if delivery.receiver.machine == message.sender.machine:
            continue
        if message.sender.machine in delivery.revoked:
            yield _handled("a revoked machine's message is handled", message, delivery)
        elif not _allows(history.policies[delivery.version], message, delivery.receiver):
            yield _handled("a forbidden message is handled", message, delivery)


def check_addresses(history: History) -> Iterator[Violation]:
    """A message reaches only an agent that matches its address, and whose machine may offer the capability.

    The right to offer is checked when a message passes to a process, which then finishes its backlog. So one of the
    policies must allow it that some node had after both the message and the process had come to exist.
    """
    for message, delivery in _deliveries(history):
        receiver = delivery.receiver
        # The durable copy for a subscriber is addressed to its id, so that it outlasts a restart.
        is_copy = message.kind is Kind.DURABLE_TOPIC
        if not any(_matches(message, each) for each in (_holders_of_id(history, receiver) if is_copy else [receiver])):
            yield _handled("a message reaches an agent that it was not addressed to", message, delivery)
        elif isinstance(message.to, Capability) and receiver.machine != message.sender.machine:
            oldest = max(message.oldest_version, receiver.oldest_version)
            policies = history.policies[min(oldest, delivery.version) : delivery.newest_version + 1]
            if not any(oracle.may_offer(policy, receiver.machine, message.to.name) for policy in policies):
                yield _handled("a message reaches a machine that may not offer its capability", message, delivery)


def check_delivery(history: History) -> Iterator[Violation]:
    """Each allowed message is handled, or is reported: by an error, as a loss, as a dead letter, or as waiting."""
    for message in history.messages:
        if message.is_confirmed and not message.deliveries:
            yield Violation("a receipt confirms a message that nobody has handled", str(message))
        if message.error or message.message_id in history.reported_ids or not _must_arrive(history, message):
            continue
        policies = history.policies[message.oldest_version :]
        receivers = [
            process
            for process in history.processes
            if _matches(message, process) and _is_lasting(history, process)
            if all(_allows(policy, message, process) for policy in policies)
        ]
        handled_by = [delivery.receiver for delivery in message.deliveries]
        if message.kind in DIRECT or message.kind in QUEUED:
            if message.kind in QUEUED:
                receivers = [process for process in receivers if _was_subscribed(history, message, process)]
            if receivers and not handled_by and not _waits_for_replaced_agent(history, message):
                yield Violation("an allowed message is lost in silence", str(message))
            continue
        for process in receivers:
            is_missing = _was_subscribed(history, message, process) and process not in handled_by
            if is_missing and message.sender.node_id not in process.gaps_from:
                yield Violation("a subscriber misses an allowed message in silence", f"{message} for {process}")


def check_refusals(history: History) -> Iterator[Violation]:
    """A message is refused only if a policy forbids it, for one of the agents that it could reach."""
    for message in _refused(history):
        policies = history.policies[message.oldest_version : message.failed_version + 1]
        if message.sender.machine not in history.revoked and all(
            _allows_all(history, each, message) for each in policies
        ):
            yield Violation("an allowed message is refused", f"{message}: {message.error}")


def check_audit(history: History) -> Iterator[Violation]:
    """Each refusal that a sender sees is counted in an entry of the audit log, unless its node was killed just then."""
    entries = [
        entry
        for entry in history.audit_entries
        if entry.event is AuditEvent.REQUEST_REFUSED and entry.outcome == "refused"
    ]
    unused = [entry.count for entry in entries]
    # Each refusal takes the earliest entry that it can, which leaves the later entries for the later refusals.
    for message in _refused(history):
        involved = (process for process in history.processes if process is message.sender or _matches(message, process))
        if any(message.sent_at <= process.killed_at <= message.failed_at + AUDIT_DELAY_S for process in involved):
            continue
        index = next((at for at, entry in enumerate(entries) if unused[at] and _records(entry, message)), None)
        if index is None:
            yield Violation("a refusal is missing from the audit log", f"{message}: {message.error}")
        else:
            unused[index] -= 1


def check_roles(history: History) -> Iterator[Violation]:
    """A token's role has exactly what the enforced policy grants it, and without any policy nobody gets a new role.

    Machines that have a role keep working without a policy, which the other checkers require.
    """
    for probe in history.role_probes:
        expected = {
            (machine, topic)
            for machine, topic in product(oracle.GUESTS, oracle.TOPICS)
            if oracle.role_may_publish(probe.enforced, machine, topic, by_role=probe.is_by_role)
        }
        if wrong := sorted(probe.allowed ^ expected):
            yield Violation("a role has other rights than the policy grants", f"{wrong} at {probe.at:.2f} s")
        if probe.is_new_role_refused is False:
            yield Violation("a machine gets a role without a policy", f"at {probe.at:.2f} s")


def _deliveries(history: History) -> Iterator[tuple[Message, Delivery]]:
    return ((message, delivery) for message in history.messages for delivery in message.deliveries)


def _refused(history: History) -> Sequence[Message]:
    return [message for message in history.messages if isinstance(message.error, Refused | MessageRefused)]


def _handled(rule: str, message: Message, delivery: Delivery) -> Violation:
    return Violation(rule, f"{message} by {delivery.receiver} at {delivery.at:.2f} s, under policy {delivery.version}")


def _matches(message: Message, receiver: Process) -> bool:
    program = receiver.program
    match message.to:
        case int(agent_id):
            return program.agent_id == agent_id
        case Capability(name=name, node=machine):
            return program.capability == name and machine in (None, program.machine)
    return message.kind is Kind.BROADCAST or TOPIC_OF[message.kind] in program.topics


def _holders_of_id(history: History, process: Process) -> list[Process]:
    return [each for each in history.processes if each.program.agent_id == process.program.agent_id]


def _allows(policy: Policy, message: Message, receiver: Process) -> bool:
    sender = message.sender.machine
    if message.kind in DIRECT:
        return oracle.may_send(policy, sender, receiver.machine, receiver.program.capability)
    if message.kind is Kind.BROADCAST:
        return oracle.may_broadcast(policy, sender)
    topic = TOPIC_OF[message.kind]
    may_receive = oracle.may_receive(policy, receiver.machine, topic, in_queue_group=message.kind in QUEUED)
    return may_receive and oracle.may_publish(policy, sender, topic)


def _allows_all(history: History, policy: Policy, message: Message) -> bool:
    receivers = [process for process in history.processes if _matches(message, process)]
    return bool(receivers) and all(_allows(policy, message, process) for process in receivers)


def _is_lasting(history: History, process: Process) -> bool:
    return not process.is_replaced and process.machine not in history.revoked


def _must_arrive(history: History, message: Message) -> bool:
    """Only a stored message outlasts its sender, and no message outlasts a revocation."""
    if message.sender.machine in history.revoked:
        return False
    return not message.sender.is_replaced or (message.kind in DURABLE and message.is_accepted)


def _waits_for_replaced_agent(history: History, message: Message) -> bool:
    """Whether a durable message is reported to wait for an agent whose id has gone elsewhere, or is revoked with it.

    A message to an id, or to a capability on a named machine, is never reassigned.
    """
    is_pinned = isinstance(message.to, int) or (isinstance(message.to, Capability) and message.to.node is not None)
    if message.kind is not Kind.DURABLE or not is_pinned:
        return False
    for process in history.processes:
        is_reported = process.is_replaced and process.program.agent_id in history.awaited_ids
        if _matches(message, process) and (is_reported or process.machine in history.revoked):
            return True
    return False


def _was_subscribed(history: History, message: Message, process: Process) -> bool:
    """Whether the publisher and the subscriber had met. A partition that interrupts their meeting postpones it."""
    since = process.ready_at if message.kind is Kind.BROADCAST else process.joined_at.get(TOPIC_OF[message.kind], inf)
    met_at = max(since, message.sender.ready_at) + JOIN_S
    for partition in history.partitions:
        if partition.began_at < met_at:
            met_at = max(met_at, partition.ended_at + JOIN_S)
    return met_at <= message.sent_at


def _records(entry: AuditEntry, message: Message) -> bool:
    if entry.at_ms < EPOCH_MS + int(1000 * message.sent_at):
        return False
    act, _, target = entry.target.replace(" to ", " ").partition(" ")
    if act == "subscribe":
        return target == TOPIC_OF.get(message.kind)
    if entry.who.partition("/")[0] != message.sender.machine:
        return False
    if message.kind in DIRECT:
        return act in ("ask", "send", "speak") and target != "everyone"
    return target == TOPIC_OF.get(message.kind, "everyone")
