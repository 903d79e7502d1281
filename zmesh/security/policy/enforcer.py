"""Access control on one node, by the policy in force. Without a policy, members may do everything, and roles nothing.

Callers ask when messages arrive, and name the sender that the connection has authenticated. ``AccessControl`` looks up
the node and its agents in the registry, and asks the policy. It caches its decisions until one of these changes.

A second policy may be *observed* beside the *enforced* one, as a dry run. The observed policy refuses nothing. The node
only counts the requests that it would decide differently.

A policy (``rules.py``) lets *parties*, which are sets of nodes and agents, perform an *act* on a *target*, such as
PUBLISH on a group, or ASK on a capability. WATCH allows plain subscriptions, and SUBSCRIBE also allows queue groups. An
``Actor`` is whoever is being judged: a node's name and roles, with an agent's capabilities. ``Policy.find`` returns the
grant that allows an actor's act, or None.

An agent's *record* is its entry in the registry, with its capabilities. The record may arrive after the agent's first
message, so some decisions have to wait.

A policy can also require that data is *sealed* (encrypted end to end), and that a node is *suspended*, and so allows
nothing, while it cannot write its audit log.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Collection, Container, Hashable, Mapping
from functools import partial
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from zmesh.base.bounded import BoundedCache
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.public import exported_from
from zmesh.base.records import AgentRecord
from zmesh.base.wildcards import matches
from zmesh.errors import Refused
from zmesh.security.crypto.certificates import Verifier, decode_chain, is_ephemeral
from zmesh.security.crypto.keys import holder_of, z85_encode
from zmesh.security.crypto.sealing import is_sealed
from zmesh.security.policy.rules import ANYTHING, EVERYONE, Act, Actor, Policy, pattern_below, subscription_act
from zmesh.security.policy.sentences import line_for, other_lines_for
from zmesh.security.propagation import Reach
from zmesh.security.protocol.amendments import RoleChanges
from zmesh.security.rulings_file import Rulings
from zmesh.security.standing import SenderStanding

# A cache of decisions is cleared at this many entries, which take about 10 MB.
MAX_ADMITTED: Final = 65_536
MAX_ACTORS: Final = 10_000
# This many different refusals are counted separately.
MAX_REFUSALS: Final = 1000
NOBODY: Final = 0  # the agent id of messages from the node itself
# An agent that hosts keyed agents has their name under this metadata key.
KEYED: Final = "keyed"
# Refusals beyond ``MAX_REFUSALS`` are counted together, under this node name.
OTHERS: Final = "others"
SUSPENDED: Final = "the node cannot write its audit log, and the mesh policy denies all requests until it can"
# The next two are the values of ``Refusal.observed``.
REFUSES = "refuses"
ALLOWS = "allows"
# The list of refusals uses this text for serving as a replica, which has no ``Act`` of its own.
REPLICA_ACT_TEXT: Final = "store shared state for others"

# A rule asks one question of a policy, and returns a true value if the policy allows the act. The same rule is applied
# to the enforced and the observed policy.
Rule = Callable[[Policy], object]


class Directory(Protocol):
    """The nodes and agents of the mesh: the registry."""

    def home_of(self, agent_id: int) -> str | None:
        """The node that an agent belongs to."""

    def has_yielded(self, node_id: str, agent_id: int) -> bool:
        """Whether the node has owned the id until its agent stopped."""

    def certificate_of(self, node_id: str) -> bytes | None:
        """The certificate of a node; None if the node is not known."""

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        """The agents of a node, by id."""


class RefusalCause(enum.StrEnum):
    """Why a request is refused, in the words of the audit log."""

    NO_GRANT = "no line of the policy allows it"
    UNSEALED = "the policy requires it to be sealed"
    UNPROVEN = "it was forwarded without its sender's valid signature"
    REVOKED = "its sender was revoked"


class UnauditedRefusal(NamedTuple):
    """A refusal that has yet to be written to the audit log."""

    machine: str
    what: str
    cause: RefusalCause
    is_only_observed: bool  # Only a dry run has objected, so the request was carried out.


@exported_from("zmesh.security")
class Refusal(Struct, frozen=True):
    """A request that the policy forbids. ``what`` is the end of a sentence for ``zmesh policy explain``."""

    node: str
    """The node that was refused."""
    what: str
    """The refused operation, such as ``ask map``."""
    count: int
    """How often the operation was refused."""
    observed: str = ""
    """The decision of the observed policy ("refuses" or "allows") if the enforced policy differs, or else ""."""


@exported_from("zmesh.security")
class NodePolicy(Struct, frozen=True):
    """The policy on one node."""

    node_id: str
    """The node's name."""
    number: int = 0
    """The number of the policy that the node enforces, or 0 if it has none or does not respond."""
    refusals: tuple[Refusal, ...] = ()
    """What the node has refused under this policy, most frequent first. Only administrators see the entries."""
    differs: bool = False
    """Whether the node has responded, and has another policy than the node that asked it, or none."""


@exported_from("zmesh.security")
class PolicyStatus(Struct, frozen=True):
    """The policy of a mesh, and the nodes where it is in force. Without a policy, everything is allowed."""

    number: int
    """The policy's number; 0 if there is none."""
    text: str
    """The text of the policy's file."""
    is_observed: bool
    """Whether no policy is enforced, so that nodes only count what the policy in ``text`` would refuse."""
    by: str
    """The node on which the policy was signed."""
    at_ms: int
    """When the policy was signed, in milliseconds since the epoch."""
    nodes: tuple[NodePolicy, ...]
    """The status of the policy on each node that is active or suspected."""
    observed_text: str = ""
    """The text of the observed policy, or "" if there is none. Another policy may be enforced beside it."""
    reach: Reach = Reach()
    """Which machines have stored and applied the policy. Only ``apply_policy`` sets this field."""
    warnings: tuple[str, ...] = ()
    """Warnings about machines with roles that the policy does not mention. Only ``apply_policy`` sets this field."""

    @property
    def missing(self) -> list[str]:
        """The nodes where this policy is not in force: they have another policy or none, or do not respond."""
        return [node.node_id for node in self.nodes if node.differs or node.number != self.number]

    @property
    def refusals(self) -> list[Refusal]:
        """The refusals of all nodes, added up. They include those that were only observed."""
        found: Counter[tuple[str, str, str]] = Counter()
        for node in self.nodes:
            for refusal in node.refusals:
                found[refusal.node, refusal.what, refusal.observed] += refusal.count
        return [Refusal(node, what, times, observed) for (node, what, observed), times in found.most_common()]


class AccessControl:
    """Decides what other nodes and agents may do on this node. Used on the event loop's thread.

    The receiver of a request enforces the policy. The sender checks it too, but only so that its user gets an error at
    once. The main methods differ in whom they judge, and in whether they count a refusal for the operator:

        method                       judges            if forbidden        counts
        may, may_send, may_publish   a sender          returns False       yes
        may_this_node                this node         returns False       yes
        check                        this node         raises ``Refused``  yes
        allows                       this node         returns False       no
        check_roles                  a set of roles    raises ``Refused``  yes
        allows_roles                 a set of roles    returns False       no

    The methods of the first row return None while they cannot decide yet, for example before the sender's record has
    arrived. The ``explain_`` methods produce the error messages.

    Most messages need no call at all: their sender is found in ``admitted``, a cache that is cleared whenever the
    policy or the mesh changes.
    """

    def __init__(self, own: str, directory: Directory, roles_of: Callable[[str, bytes], tuple[str, ...]]) -> None:
        """``roles_of(node, certificate)`` checks the certificate, and returns its roles."""
        self._own_node_id = own
        self._directory = directory
        self._roles_of = roles_of
        # A stored message may outlast the certificate of the ephemeral machine that sent it. This callback returns the
        # roles of such a certificate, which the message keeps unless the machine is revoked.
        # ``roles_of`` is only a default: the node replaces it with the result of ``former_roles``.
        self.former_roles_of = roles_of
        # This callback returns why a certificate was revoked, or "" if it was not.
        self.revocation_of: Callable[[bytes], str] = lambda certificate: ""
        # The node replaces this default, which knows of no revocation.
        self.standing = SenderStanding(own, Rulings("", b""), lambda node_id: b"", directory.certificate_of)
        # Guests are local agents that call on behalf of other processes. They are checked like agents of another node.
        self.guests: set[int] = set()

        self.enforced: Policy | None = None  # the policy in force
        self.observed: Policy | None = None
        # While this is None, nothing needs to be checked or counted.
        self.enforced_or_observed: Policy | None = None

        # These callbacks run after a policy or a role has changed.
        self.on_policy: list[Callable[[], None]] = []
        # These callbacks run just before a new policy is installed.
        self.before_policy: list[Callable[[], None]] = []
        # These callbacks run after ``is_suspended`` has changed.
        self.on_suspension: list[Callable[[], None]] = []
        # These callbacks get a node and its agent when that agent is allowed to send.
        self.on_sender: list[Callable[[str, int], None]] = []

        # ``mesh_changed`` clears these three caches. The first two hold only what is allowed: by sending node, sending
        # agent and local receiving agent, and by node, group and publishing agent.
        self.admitted: BoundedCache[tuple[str, int, int], None] = BoundedCache(MAX_ADMITTED)
        self._allowed_publishers: BoundedCache[tuple[str, str | None, int], None] = BoundedCache(MAX_ADMITTED)
        self._actors: BoundedCache[tuple[Policy, str, int | None], Actor] = BoundedCache(MAX_ACTORS)

        # The keys are the fields ``node``, ``what`` and ``observed`` of a ``Refusal``.
        self._refusals: Counter[tuple[str, str, str]] = Counter()
        # A new policy resets the counts above, but not these, which only ``take_unaudited`` removes.
        self._unaudited: Counter[UnauditedRefusal] = Counter()
        # These count, since the node's start, what was refused, and what only an observed policy would refuse.
        self.refused_total = 0
        self.observed_total = 0
        # This counts messages by their node, and by the agent that they falsely named as their sender.
        self.impostors: Counter[tuple[str, int]] = Counter()

        # These acts were allowed before the agent's record had arrived. The observed policy judges them once it has.
        # The keys are the node, the agent and the act.
        self._deferred_observations: dict[tuple[str, int | None, str], Callable[[], object]] = {}
        # While a new policy is being parsed, only these nodes get decisions.
        self._known_while_parsing: Container[str] | None = None
        # ``is_suspended`` is computed from the first field. The second is its value at the last ``on_suspension``.
        self._is_audit_writable = True
        self._was_suspended = False

    # -- how a decision is made ----------------------------------------------------------------------------------------

    def _evaluate(
        self, who: str, what: str, rule: Rule, count: int = 1, cause: RefusalCause = RefusalCause.NO_GRANT
    ) -> bool:
        """Whether the enforced policy allows an act. Counts a refusal if either of the two policies forbids it."""
        is_allowed = self.enforced is None or bool(rule(self.enforced))
        observed_allows = is_allowed if self.observed is None else bool(rule(self.observed))
        if not (is_allowed and observed_allows):
            self._count_verdicts(who, what, count, is_allowed=is_allowed, observed_allows=observed_allows, cause=cause)
        return is_allowed

    def _evaluate_or_postpone(
        self, node_id: str, agent_id: int | None, what: str, rule: Rule, count: int = 1
    ) -> bool | None:
        """Like ``_evaluate``, for an agent whose record or certificate may not have arrived yet.

        While either is missing, return None instead of refusing, because the missing data may still grant the right.

        For example, the policy lets agents with the capability "camera" publish, and a new camera's message overtakes
        its record. The rule fails for now, so the result is None, and the caller asks again later. If the rule passes
        even without the record, the result is True at once. Only the observed policy's verdict is then postponed:
        ``mesh_changed`` counts it once the record has arrived.
        """
        if self._has_records_of(node_id, agent_id):
            return self._evaluate(node_id, what, rule, count)
        if self.enforced is not None and not rule(self.enforced):
            return None
        if self.observed is not None and len(self._deferred_observations) < MAX_REFUSALS:
            self._deferred_observations[node_id, agent_id, what] = partial(self._evaluate, node_id, what, rule, count)
        return True

    def _rule(self, node_id: str, agent_id: int | None, act: Act, target: str) -> Rule:
        return lambda policy: policy.find(self._actor(policy, node_id, agent_id), act, target)

    def _has_records_of(self, node_id: str, agent_id: int | None) -> bool:
        """Whether everything is known that decides what the agent may do."""
        is_known = self._directory.certificate_of(node_id) is not None
        return is_known and (not agent_id or agent_id in self._directory.agents_of(node_id))

    def _belongs_to_other_node(self, node_id: str, agent_id: int) -> bool:
        """Whether the registry lists the agent on a node other than ``node_id``.

        The sender is then either an impostor, or the agent has moved and the registry lags behind. Callers therefore
        postpone their decision. An agent that has yielded its id to a replacement may still send its last messages.
        """
        if agent_id == NOBODY or self._directory.home_of(agent_id) in (node_id, None):
            return False
        return not self._directory.has_yielded(node_id, agent_id)

    # -- any act, of another node or of this one -----------------------------------------------------------------------

    def may(self, node_id: str, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> bool | None:
        """Whether that agent may do this on this node. Without ``agent_id``, whether any agent of the node may.

        None means not now, as for ``may_send``. If ``target`` is a pattern, all that it matches must be allowed.
        """
        if self.is_suspended or self.must_wait(node_id):
            return None
        if node_id == self._own_node_id:
            # Local agents are trusted, except in queue groups: a forbidden member would take this node's messages away
            # from the allowed members.
            if act is Act.SUBSCRIBE:
                return self.allows(act, target, agent_id)
            return True
        if agent_id is not None and self._belongs_to_other_node(node_id, agent_id):
            return None
        if self.enforced_or_observed is None:
            return True
        return self._evaluate_or_postpone(
            node_id, agent_id, _describe_act(act, target), self._rule(node_id, agent_id, act, target)
        )

    def may_this_node(self, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> bool:
        """Whether other nodes allow this to an agent of this node.

        A refusal is counted here, also if it is only observed, because no other node may get the request.
        """
        if self.enforced_or_observed is None:
            return True
        return self._evaluate(
            self._own_node_id, _describe_act(act, target), self._rule(self._own_node_id, agent_id, act, target)
        )

    def check(self, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> None:
        """Raises ``Refused`` unless ``may_this_node`` is true, so that the user knows at once."""
        if self.enforced_or_observed is not None and not self.may_this_node(act, target, agent_id):
            raise Refused(self.explain(self._own_node_id, act, target))

    def check_subscription(self, topic: str, agent_id: int, queue: str | None, *, is_blocking: bool) -> None:
        """Like ``check``, for a subscription with these options."""
        if not self.may_this_node(subscription_act(queue, is_blocking=is_blocking), topic, agent_id):
            raise Refused(self.explain_subscription(topic, agent_id, queue, is_blocking=is_blocking))

    def check_below(self, act: Act, prefix: str) -> None:
        """Raises ``Refused`` unless this node may perform ``act`` on at least one name that begins with ``prefix``."""

        def rule(policy: Policy) -> bool:
            return policy.allows_below(self._actor(policy, self._own_node_id, agent_id=None), act, prefix)

        pattern = pattern_below(prefix)
        if not self._evaluate(self._own_node_id, _describe_act(act, pattern), rule):
            raise Refused(explain_refusal(self._own_node_id, act, pattern, self.enforced, shown=f"{prefix}..."))

    def allows(self, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> bool:
        """Like ``may_this_node``, but nothing is counted."""
        policy = self.enforced
        return policy is None or policy.find(self._actor(policy, self._own_node_id, agent_id), act, target) is not None

    def check_ask(self, capability: str, agent_id: int) -> None:
        """Raise ``Refused`` if a local agent certainly may not send to the agents with a capability.

        If the agent may send to some party, nothing is refused here, since the receiver may belong to that party.
        """

        def rule(policy: Policy) -> object:
            actor = self._actor(policy, self._own_node_id, agent_id)
            return policy.allows_some(actor, Act.SEND) or policy.find(actor, Act.ASK, capability)

        if self.enforced_or_observed is not None and not self._evaluate(
            self._own_node_id, f"{Act.ASK} {capability}", rule
        ):
            raise Refused(self.explain(self._own_node_id, Act.ASK, capability))

    def is_granted(self, node_id: str, act: Act, target: str = ANYTHING) -> bool:
        """Whether a line of the policy lets some agent of the node do this. False without a policy."""
        policy = self.enforced_or_observed
        return policy is not None and policy.find(self._actor(policy, node_id, agent_id=None), act, target) is not None

    def may_on_some_target(self, node_id: str, act: Act) -> bool:
        """Whether a node may perform ``act`` on at least one target."""
        policy = self.enforced
        is_allowed = policy is None or policy.allows_some(self._actor(policy, node_id, agent_id=None), act)
        return is_allowed and not self.must_wait(node_id)

    def may_offer(self, node_id: str, capability: str) -> bool:
        """Whether the policy lets that node's agents offer a capability.

        Skipping an agent during routing is not a refusal, so only a disagreement of the observed policy is counted.
        """
        if self.enforced_or_observed is None:
            return True
        actor = Actor(*self._name_and_roles(node_id))
        is_allowed = self.enforced is None or self.enforced.find(actor, Act.OFFER, capability) is not None
        if self.observed is not None and is_allowed != bool(self.observed.find(actor, Act.OFFER, capability)):
            self._count_verdicts(
                node_id, f"{Act.OFFER} {capability}", count=1, is_allowed=is_allowed, observed_allows=not is_allowed
            )
        return is_allowed

    # -- messages for agents -------------------------------------------------------------------------------------------

    def may_send(self, node_id: str, from_agent: int, to_agent: int, count: int = 1) -> bool | None:
        """Whether an agent of that node may send to an agent of this one. If so, they are added to ``admitted``.

        None means not now: the record of the sending agent may not have arrived yet, or the audit log cannot be
        written. ``count`` is the number of messages.
        """
        if self.is_suspended or self.must_wait(node_id):
            return None
        # Agents of this node may always send to each other, unless the sender is a guest.
        if node_id != self._own_node_id or from_agent in self.guests:
            if self._belongs_to_other_node(node_id, from_agent):
                return None
            if self.enforced_or_observed is not None:
                rule = partial(self._policy_allows_message, node_id=node_id, from_agent=from_agent, to_agent=to_agent)
                verdict = self._evaluate_or_postpone(
                    node_id, from_agent, _describe_act(*self._act_to_reach(to_agent)), rule, count
                )
                if not verdict:
                    return verdict
        self.admitted.put((node_id, from_agent, to_agent), None)
        for call in self.on_sender:
            call(node_id, from_agent)
        return True

    def _policy_allows_message(self, policy: Policy, node_id: str, from_agent: int, to_agent: int) -> bool:
        sender = self._actor(policy, node_id, from_agent)
        receiver = self._actor(policy, self._own_node_id, to_agent)
        return policy.find_for_message(sender, receiver) is not None

    def _act_to_reach(self, agent_id: int) -> tuple[Act, str]:
        """The act and the target of a message to an agent of this node, in the words of a policy."""
        agent = self._directory.agents_of(self._own_node_id).get(agent_id)
        claimed = _capabilities_of(agent) if agent is not None else ()
        return (Act.ASK, claimed[0]) if claimed else (Act.SEND, f"agent {agent_id}")

    def may_publish(self, node_id: str, group: str | None, agent_id: int) -> bool | None:
        """Whether that agent may publish to a group, or broadcast if ``group`` is None.

        Returns None while that cannot be decided yet, like ``may_send``.
        """
        key = node_id, group, agent_id
        if key in self._allowed_publishers:
            return True
        act, target = (Act.SEND, EVERYONE) if group is None else (Act.PUBLISH, group)
        verdict = self.may(node_id, act, target, agent_id)
        if verdict:
            self._allowed_publishers.put(key, None)
            for call in self.on_sender:
                call(node_id, agent_id)
        return verdict

    def may_receive(self, node_id: str, group: str, queue_member: int | None = None) -> bool:
        """Whether this node, or its member of a queue group, may get what that node has published to a group.

        Publishers skip a forbidden subscriber, but a new policy also meets events on their way and in mailboxes.
        """
        act = Act.WATCH if queue_member is None else Act.SUBSCRIBE
        # A dry run counts the subscription, and not each of its events.
        is_allowed = node_id == self._own_node_id or self.allows(act, group, queue_member)
        return is_allowed or self.may_this_node(act, group, queue_member)

    def may_publish_unsealed(self, node_id: str, group: str | None) -> bool:
        """Whether agents of this node may get what that node publishes to a group, or broadcasts, without a seal."""
        if self.enforced_or_observed is None or group is None or node_id == self._own_node_id:
            return True
        return self._evaluate_unsealed(node_id, group)

    def check_publish_unsealed(self, group: str | None) -> None:
        """Raises ``Refused`` if the policy requires messages to a group to be sealed."""
        if (
            self.enforced_or_observed is not None
            and group is not None
            and not self._evaluate_unsealed(self._own_node_id, group)
        ):
            raise Refused(explain_unsealed_message(group))

    def _evaluate_unsealed(self, node_id: str, group: str) -> bool:
        what = f"{Act.PUBLISH} {group}"
        if self.observed is not None:
            # An observed policy raises no error that could give the reason, so the list of refusals gives it.
            what += " unsealed"
        return self._evaluate(
            node_id, what, lambda policy: not policy.needs_sealed_messages(group), cause=RefusalCause.UNSEALED
        )

    # -- stored messages, whose sender may be gone ---------------------------------------------------------------------

    def may_send_stored(
        self, node_id: str, from_agent: int, to_agent: int, group: str, certificate: bytes
    ) -> bool | None:
        """Decide about a stored message, like ``may_send``, or like ``may_publish`` if it has a ``group``.

        If the registry no longer lists the sender with the rights of its ``certificate``, the certificate decides.
        """
        if self.enforced is None or not certificate or self._is_listed_as(node_id, from_agent, certificate):
            if group:
                return self.may_publish(node_id, group, from_agent)
            return self.may_send(node_id, from_agent, to_agent)
        if self.is_suspended or self._known_while_parsing is not None:
            return None
        return self._evaluate_by_certificate(node_id, certificate, to_agent, group)

    def may_any_agent_send(self, node_id: str, to_agent: int | None, group: str | None) -> bool:
        """Whether the policy could allow a message of an agent that is not listed, whatever its capabilities."""
        certificate = self._directory.certificate_of(node_id)
        if certificate is None:
            # A node that has just joined can send before the registry lists it.
            certificate = self.standing.admitted_certificate_of(node_id) or None
        is_current = self.enforced is not None and self._known_while_parsing is None
        if not is_current or certificate is None or node_id == self._own_node_id:
            return True
        return self._evaluate_by_certificate(node_id, certificate, to_agent, group)

    def _evaluate_by_certificate(
        self, node_id: str, certificate: bytes, to_agent: int | None, group: str | None
    ) -> bool:
        """Judge a message to a local agent, to a group, or else a broadcast, by the rights of its sender's machine."""
        if group:
            act = Act.PUBLISH
            target = group
        elif to_agent is None:
            act = Act.SEND
            target = EVERYONE
        else:
            act, target = self._act_to_reach(to_agent)

        def rule(policy: Policy) -> object:
            sender = self.certified_actor(policy, node_id, certificate, is_former=True)
            if group or to_agent is None:
                return policy.find(sender, act, target)
            return policy.find_for_message(sender, self._actor(policy, self._own_node_id, to_agent))

        return self._evaluate(node_id, _describe_act(act, target), rule)

    def _is_listed_as(self, node_id: str, agent_id: int, certificate: bytes) -> bool:
        """Whether the registry lists the sender with this certificate's name and roles.

        It does not if the sender is gone or forgotten, or if a machine with other rights has its name now.
        """
        certified = name_in_policy(node_id, certificate), self.former_roles_of(node_id, certificate)
        return self._has_records_of(node_id, agent_id) and self._name_and_roles(node_id) == certified

    def would_admit(
        self, node_id: str, from_agent: int, to_node: str, to_agent: int, group: str, certificate: bytes = b""
    ) -> bool:
        """Whether another node would accept such a message, or one to ``group``. Nothing is counted."""
        if (policy := self.enforced) is None:
            return True
        sender = self._actor(policy, node_id, from_agent)
        if certificate and not self._is_listed_as(node_id, from_agent, certificate):
            sender = self.certified_actor(policy, node_id, certificate, is_former=True)
        if group:
            return policy.find(sender, Act.PUBLISH, group) is not None
        return policy.find_for_message(sender, self._actor(policy, to_node, to_agent)) is not None

    # -- shared state --------------------------------------------------------------------------------------------------

    def may_show_key(self, key: str) -> bool:
        """Whether a listing or a watch may show a key to this node. Counts a refusal by the observed policy."""
        return self.allows(Act.READ, key) and (self.observed is None or self.may_this_node(Act.READ, key))

    def check_sealed(self, key: str, value: bytes | None) -> None:
        """Raises ``Refused`` if the policy requires the value of a key to be sealed, and this one is not.

        None stands for a value that cannot be sealed.
        """
        if self.enforced_or_observed is not None and not self.may_write_value(self._own_node_id, key, value):
            raise Refused(explain_unsealed(key))

    def may_write_value(self, node_id: str, key: str, value: bytes | None) -> bool:
        """Whether a node's value for a key is sealed, or need not be. Counts a refusal otherwise."""
        if value is not None and is_sealed(value):
            return True
        return self._evaluate(
            node_id,
            f"{Act.WRITE} {key} unsealed",
            lambda policy: not policy.needs_seal(key),
            cause=RefusalCause.UNSEALED,
        )

    def may_store_value(self, key: str, value: bytes | None) -> bool:
        """Whether a key of shared state may have this value. The policy may require it to be sealed."""
        policy = self.enforced
        return policy is None or not policy.needs_seal(key) or (value is not None and is_sealed(value))

    def may_replicate_state(self, node_id: str) -> bool:
        """Whether a node may hold copies of all keys, and pass on others' writes: it may read and write everything."""
        return self.enforced is None or self.enforced.keeps_state(self._actor(self.enforced, node_id, agent_id=None))

    def count_replica_refusal(self) -> None:
        """Count a refusal if this node may store shared state for others, but the observed policy would forbid it."""
        if self.may_replicate_state(self._own_node_id):
            self._evaluate(
                self._own_node_id,
                REPLICA_ACT_TEXT,
                lambda policy: policy.keeps_state(self._actor(policy, self._own_node_id, agent_id=None)),
            )

    # -- callers that have only roles, such as the tokens of a gateway -------------------------------------------------

    def allows_roles(self, roles: tuple[str, ...], act: Act, target: str, reached: Collection[int] = ()) -> bool:
        """Whether the policy in force lets a caller with these roles do this. Nothing is counted.

        ``reached`` has the agents that a message may go to. It is also allowed if the caller may send to each of them.
        """
        if self.enforced is None:
            # Only a policy gives a role its permissions.
            return not roles
        return self._policy_allows_roles(self.enforced, roles, act, target, reached)

    def check_roles(
        self, roles: tuple[str, ...], act: Act, target: str, reached: Collection[int] = (), who: str = ""
    ) -> None:
        """Raises ``Refused`` if the roles do not allow this. It is counted here, for ``who`` or else for this node."""
        rule = partial(self._policy_allows_roles, roles=roles, act=act, target=target, reached=reached)
        who = who or self._own_node_id
        what = _describe_act(act, target)
        subject = f"the role {' or '.join(roles)}"
        if roles and self.enforced is None:
            # A dry run lists only what its own policy refuses, but the audit log gets a real refusal in any case.
            if self.observed is not None and not rule(self.observed):
                self.count_refusal(who, what, count=1, is_logged=True)
            self.audit_refusal(UnauditedRefusal(machine_of(who), what, RefusalCause.NO_GRANT, False), count=1)
            raise Refused(
                f"the mesh does not allow {subject} to {what}, because a role grants nothing while no access policy is "
                "enforced: run 'zmesh policy apply', or use a token that has --may instead of --role"
            )
        if not self._evaluate(who, what, rule):
            raise Refused(self.explain(subject, act, target))

    def _policy_allows_roles(
        self, policy: Policy, roles: tuple[str, ...], act: Act, target: str, reached: Collection[int]
    ) -> bool:
        actor = Actor("", roles)
        # A policy cannot name a single agent, so a message to one is decided by ``reached`` alone.
        is_nameable = act is not Act.SEND or target == EVERYONE
        if is_nameable and policy.find(actor, act, target) is not None:
            return True
        return bool(reached) and all(self._may_reach(policy, actor, agent_id) for agent_id in reached)

    def _may_reach(self, policy: Policy, sender: Actor, agent_id: int) -> bool:
        node_id = self._directory.home_of(agent_id)
        return node_id is not None and bool(policy.find_for_message(sender, self._actor(policy, node_id, agent_id)))

    # -- changes of the policy, the mesh and the audit log -------------------------------------------------------------

    def install(self, policy: Policy | None, *, observed: Policy | None = None) -> None:
        """Enforce ``policy``, or allow everything if it is None. ``observed`` is only evaluated, as a dry run."""
        for call in self.before_policy:
            call()
        self.enforced = policy
        self.observed = observed
        self.enforced_or_observed = self.enforced or self.observed
        self._known_while_parsing = None
        self._refusals.clear()
        self._deferred_observations.clear()
        self.rights_changed()

    @property
    def is_observing(self) -> bool:
        """Whether a policy is observed while none is in force."""
        return self.enforced is None and self.observed is not None

    def begin_policy_change(self, known: Container[str]) -> None:
        """Admit no nodes but the ``known`` ones until ``install``: a new policy has arrived, and is being read.

        A node that was offline may have an outdated policy, and must not use it to check the members that it now meets.
        """
        if self._known_while_parsing is None:
            self._known_while_parsing = known
            self.mesh_changed()

    def cancel_policy_change(self) -> None:
        """Continue with the present policy, since the new one cannot be read."""
        if self._known_while_parsing is not None:
            self._known_while_parsing = None
            self.rights_changed()

    def must_wait(self, node_id: str) -> bool:
        """Whether decisions about a node must wait until a new policy is parsed (see ``begin_policy_change``)."""
        return (
            self._known_while_parsing is not None
            and node_id != self._own_node_id
            and node_id not in self._known_while_parsing
        )

    def rights_changed(self) -> None:
        """Clear the cached decisions and run the ``on_policy`` callbacks, because a policy or a role has changed."""
        self.mesh_changed()
        self._notify_suspension()
        self._count_observed_suspension()
        for call in list(self.on_policy):
            call()

    def clear_publishers(self) -> None:
        """Clear the cached decisions about publishers, which are kept for each group."""
        self._allowed_publishers.clear()

    def mesh_changed(self) -> None:
        """Clear the cached decisions, because a node or an agent has joined, changed or left."""
        self.admitted.clear()
        self._allowed_publishers.clear()
        self._actors.clear()
        self.standing.mesh_changed()
        for node_id, agent_id, what in list(self._deferred_observations):
            if self._has_records_of(node_id, agent_id):
                evaluate = self._deferred_observations.pop((node_id, agent_id, what))
                evaluate()

    def set_audit_state(self, *, is_written: bool) -> None:
        """Record whether the audit log can be written now."""
        self._is_audit_writable = is_written
        self.mesh_changed()
        if self._was_suspended and is_written:
            self.rights_changed()  # subscriptions were refused meanwhile
        self._notify_suspension()
        self._count_observed_suspension()

    @property
    def is_suspended(self) -> bool:
        """Whether nothing is allowed now, because the policy requires an audit log, and it cannot be written."""
        return not self._is_audit_writable and self.enforced is not None and self.enforced.needs_audit

    def _notify_suspension(self) -> None:
        """Run the ``on_suspension`` callbacks if ``is_suspended`` has changed."""
        if self.is_suspended != self._was_suspended:
            self._was_suspended = self.is_suspended
            for call in self.on_suspension:
                call()

    def _count_observed_suspension(self) -> None:
        """Count a refusal if the observed policy would suspend this node, but the enforced one does not."""
        observed_needs_audit = self.observed is not None and self.observed.needs_audit
        if observed_needs_audit and not self._is_audit_writable and not self.is_suspended:
            self._count_verdicts(
                self._own_node_id, "work without an audit log", count=1, is_allowed=True, observed_allows=False
            )

    # -- error messages ------------------------------------------------------------------------------------------------

    def explain(self, who: str, act: Act, target: str) -> str:
        """Return the error text for a refused act, with the line of the policy that would allow it."""
        return explain_refusal(who, act, target, self.enforced)

    def explain_subscription(self, topic: str, agent_id: int | None, queue: str | None, *, is_blocking: bool) -> str:
        """Return the error text for a refused subscription of this node. It names the option that needs more rights."""
        if queue or not is_blocking or self.enforced is None or not self.enforced.has_watchers:
            return self.explain(self._own_node_id, subscription_act(queue), topic)
        remedy = f"it needs the line {line_for(Act.SUBSCRIBE, topic)}"
        if self.allows(Act.WATCH, topic, agent_id):
            remedy = f"omit that option, or else {remedy}, which also lets it join queue groups"
        else:
            remedy += f", or only {line_for(Act.WATCH, topic)} without that option"
        return (
            f"the mesh policy does not allow {machine_of(self._own_node_id)} to {Act.SUBSCRIBE} {topic} with "
            f"overflow=Overflow.BLOCK, which makes publishers wait: {remedy}"
        )

    def explain_shared_id(self, node_id: str, agent_id: int) -> str:
        """Why a node may not send with this agent id, or "" if no other node owns the id."""
        if not self._belongs_to_other_node(node_id, agent_id):
            return ""
        return (
            f"node {node_id} cannot send as agent {agent_id}, because node {self._directory.home_of(agent_id)} has "
            "registered that id first: stop the other program, or give each agent its own id"
        )

    def explain_publisher(self, node_id: str, agent_id: int) -> str:
        """Why an event or a broadcast is refused for which ``may_publish`` is not true."""
        return self.explain_shared_id(node_id, agent_id) or (
            "the policy does not allow the sending agent to publish to this group: 'zmesh policy explain' shows which "
            "rule would"
        )

    def explain_message(self, node_id: str, from_agent: int, to_agent: int, group: str | None = None) -> str:
        """Why a message for an agent of this node is refused, which was published to ``group`` if there is one."""
        policy = self.enforced
        if self.is_suspended:
            return SUSPENDED
        if reason := self.explain_shared_id(node_id, from_agent):
            return reason
        if not group or policy is None:
            return explain_refused_message(node_id, to_agent)
        if node_id != self._own_node_id and not self._rule(node_id, from_agent, Act.PUBLISH, group)(policy):
            return self.explain(node_id, Act.PUBLISH, group)
        act = self.receiving_act(to_agent, group)
        if not self.allows(act, group, to_agent):
            return self.explain(self._own_node_id, act, group)
        if policy.needs_sealed_messages(group):
            return explain_unsealed_message(group)
        return explain_refused_message(node_id, to_agent)

    def receiving_act(self, agent_id: int, group: str) -> Act:
        """The permission that an agent of this node needs to receive a group's messages, given its queue groups."""
        agent = self._directory.agents_of(self._own_node_id).get(agent_id)
        is_queued = agent is not None and any(matches(pattern, group) for pattern, _ in agent.queues)
        return Act.SUBSCRIBE if is_queued else Act.WATCH

    def explain_ended(self, node_id: str, to_agent: int) -> str:
        """Explain why the policy has ended a stream from a local agent.

        The requester already knows that the agent exists, so the message may name the missing line of the policy.
        """
        act, target = self._act_to_reach(to_agent)
        if act is Act.ASK and not self.allows(Act.OFFER, target):
            return self.explain(self._own_node_id, Act.OFFER, target)
        return self.explain(node_id, act, target)

    # -- actors: the subjects of decisions -----------------------------------------------------------------------------

    def actor_of(self, node_id: str) -> Actor:
        """The node with all of its agents, as the subject of a decision."""
        if self.enforced_or_observed is None:
            return Actor(node_id)
        return self._actor(self.enforced_or_observed, node_id, agent_id=None)

    def certified_actor(self, policy: Policy, node_id: str, certificate: bytes, *, is_former: bool = False) -> Actor:
        """Build an actor from a certificate alone, for a node that need not be running.

        The node's agents are unknown, so the actor gets each capability that a party lists and the node may offer. With
        ``is_former``, the certificate of an ephemeral machine counts even if it has expired.
        """
        capabilities = (name for party in policy.parties.values() for name in party.capabilities)
        roles_of = self.former_roles_of if is_former and is_ephemeral(certificate) else self._roles_of
        roles = roles_of(node_id, certificate)
        return policy.actor(name_in_policy(node_id, certificate), roles, capabilities)

    def _actor(self, policy: Policy, node_id: str, agent_id: int | None) -> Actor:
        """Return an agent as the subject of a decision. Without ``agent_id``, it stands for all agents of the node."""
        actor = self._actors.get((policy, node_id, agent_id))
        if actor is None:
            agents = self._directory.agents_of(node_id)
            # An agent whose record has not arrived is left out, and so has no capabilities.
            chosen = agents.values() if agent_id is None else filter(None, [agents.get(agent_id)])
            claimed = dict.fromkeys(name for agent in chosen for name in _capabilities_of(agent))
            actor = policy.actor(*self._name_and_roles(node_id), claimed)
            self._actors.put((policy, node_id, agent_id), actor)
        return actor

    def _name_and_roles(self, node_id: str) -> tuple[str, tuple[str, ...]]:
        certificate = self._directory.certificate_of(node_id)
        if certificate is None:
            return node_id, ()
        return name_in_policy(node_id, certificate), self._roles_of(node_id, certificate)

    # -- refusals ------------------------------------------------------------------------------------------------------

    def _count_verdicts(
        self,
        who: str,
        what: str,
        count: int,
        *,
        is_allowed: bool,
        observed_allows: bool,
        cause: RefusalCause = RefusalCause.NO_GRANT,
    ) -> None:
        """Count an act that the enforced policy (``is_allowed``), the observed policy, or both have refused.

        The verdicts decide how the refusal is marked, and to which total ``count_refusal`` adds it:

            enforced    observed           Refusal.observed   total
            refuses     refuses, or none   ""                 refused_total
            refuses     allows             ALLOWS             refused_total
            allows      refuses            REFUSES            observed_total
            none        refuses            ""                 observed_total
        """
        observed = ""
        if self.enforced is not None and is_allowed != observed_allows:
            observed = ALLOWS if observed_allows else REFUSES
        self.count_refusal(who, what, count, observed=observed, cause=cause)

    def count_refusal(
        self,
        node_id: str,
        what: str,
        count: int,
        *,
        is_logged: bool = False,
        observed: str = "",
        cause: RefusalCause = RefusalCause.NO_GRANT,
    ) -> None:
        """Count what was refused to a node's machine. With ``is_logged``, another node has audited it already."""
        machine = machine_of(node_id)
        if (machine, what, observed) not in self._refusals and len(self._refusals) >= MAX_REFUSALS:
            machine = OTHERS
            what = ""
        self._refusals[machine, what, observed] += count
        if not is_logged:
            # A revocation is in force during a dry run too.
            is_only_observed = cause is not RefusalCause.REVOKED and (self.is_observing or observed == REFUSES)
            self.audit_refusal(UnauditedRefusal(machine, what, cause, is_only_observed), count)

    def audit_refusal(self, refusal: UnauditedRefusal, count: int) -> None:
        """Count a refusal for the audit log and the totals, whichever policy has caused it."""
        if refusal not in self._unaudited and len(self._unaudited) >= MAX_REFUSALS:
            refusal = refusal._replace(machine=OTHERS, what="")
        self._unaudited[refusal] += count
        if refusal.is_only_observed:
            self.observed_total += count
        else:
            self.refused_total += count

    def take_unaudited(self) -> Counter[UnauditedRefusal]:
        """Return the refusals since the last call, with their counts."""
        unaudited = +self._unaudited
        self._unaudited.clear()
        return unaudited

    def count_impostor(self, node_id: str, agent_id: int) -> None:
        """Count a message that a node has sent in the name of an agent that is not its own, or that is unknown."""
        key = node_id, agent_id
        if key in self.impostors or len(self.impostors) < MAX_REFUSALS:
            self.impostors[key] += 1

    def refusals(self) -> list[Refusal]:
        """All refusals of the present policies, also those that were only observed, the most frequent first."""
        return [Refusal(node, what, count, observed) for (node, what, observed), count in self._refusals.most_common()]


def _describe_act(act: Act, target: str) -> str:
    """Describe an act for the list of refusals and the audit log. Watching is described as subscribing."""
    if act is Act.ADMINISTER:
        return str(act)
    if act is Act.WATCH:
        act = Act.SUBSCRIBE
    return f"{act} {target}"


def _capabilities_of(agent: AgentRecord) -> tuple[str, ...]:
    """An agent's capabilities. For a policy, the name of keyed agents is a capability of the agent that hosts them."""
    return (*agent.capabilities, agent.metadata[KEYED]) if KEYED in agent.metadata else agent.capabilities


def machine_of(node_id: str) -> str:
    """The machine of a node. A policy names machines; their further nodes have names below theirs, as in desk/2."""
    return node_id.partition("/")[0]


def explain_refusal(who: str, act: Act, target: str, policy: Policy | None = None, *, shown: str = "") -> str:
    """The error text for a refused caller, with the line that would allow it.

    With the ``policy``, it also says what else that line needs. ``shown`` is the target as the caller named it.
    """
    if act is Act.SEND and target.startswith("agent "):
        return explain_refused_message(who, int(target.removeprefix("agent ")))
    other = other_lines_for(policy, act, target) if policy is not None else ""
    needs = f"in addition to {other}, it needs" if other else "it needs"
    what = _describe_act(act, shown or target)
    # Advise the narrower ``may.watch`` only if the policy already distinguishes it from the right to subscribe. Such a
    # policy needs SUBSCRIBE only for queue groups, and for ``BLOCK``, which ``explain_subscription`` explains.
    has_watchers = policy is not None and policy.has_watchers
    if act is Act.SUBSCRIBE and has_watchers:
        what += " in a queue group"
    line = line_for(Act.SUBSCRIBE if act is Act.WATCH and not has_watchers else act, target)
    return f"the mesh policy does not allow {machine_of(who)} to {what}: {needs} the line {line}"


def explain_unsealed_message(group: str) -> str:
    """The error for a message to a group that must be sealed and is not."""
    return (
        f"the mesh policy requires messages to the group {group!r} to be sealed (end-to-end encrypted): use "
        f"agent.publish({group!r}, payload, sealed=True)"
    )


def explain_unsealed(key: str) -> str:
    """The error for a value that must be sealed and is not."""
    return (
        f"the mesh policy requires the value of {key!r} to be sealed (end-to-end encrypted): list the nodes that may "
        f"read it, as in state.put({key!r}, data, readers=['desk'])"
    )


def explain_refused_message(who: str, to_agent: int) -> str:
    """The error text for a refused message to an agent. It does not reveal whether the agent exists."""
    return (
        f"the mesh policy does not allow {machine_of(who)} to send to agent {to_agent}: grant may.ask (call) for one "
        "of the agent's capabilities that its machine may offer (serve), or may.send-to for a policy section that "
        "includes the agent"
    )


class EmptyDirectory:
    """The ``Directory`` of a node that knows no other node."""

    def home_of(self, agent_id: int) -> str | None:
        return None

    def has_yielded(self, node_id: str, agent_id: int) -> bool:
        return False

    def certificate_of(self, node_id: str) -> bytes | None:
        return None

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return {}


def name_in_policy(node_id: str, certificate: bytes) -> str:
    """The name by which a policy can grant rights to a node. It is empty on an ephemeral machine.

    The CA gives such a machine no name that the policy mentions. However, that CA may have had an older policy.
    """
    return "" if is_ephemeral(certificate) else node_id


def certified_roles(
    verifier: Verifier, now_ms: Callable[[], int], changes: Callable[[], RoleChanges] = RoleChanges
) -> Callable[[str, bytes], tuple[str, ...]]:
    """Return a function that gives the roles of a node, or none if its certificate is invalid.

    ``changes`` returns the roles that the authority has changed since. They count, whatever certificate a node shows.
    """

    def roles_of(node_id: str, certificate: bytes) -> tuple[str, ...]:
        if not verifier.signing_key_of(node_id, certificate, now_ms()):
            return ()
        return _machine_roles(node_id, certificate, changes())

    return roles_of


def former_roles(
    verifier: Verifier, changes: Callable[[], RoleChanges] = RoleChanges
) -> Callable[[str, bytes], tuple[str, ...]]:
    """Like ``certified_roles``, for an ephemeral machine whose certificate need not be valid any more."""

    def roles_of(node_id: str, certificate: bytes) -> tuple[str, ...]:
        if not verifier.former_key_of(node_id, certificate):
            return ()
        return _machine_roles(node_id, certificate, changes())

    return roles_of


def _machine_roles(node_id: str, certificate: bytes, changes: RoleChanges) -> tuple[str, ...]:
    """Return the roles of a node's machine. The chain of ``desk/2`` has the machine's certificate in second place."""
    position = 1 if "/" in node_id else 0
    machine = decode_chain(certificate)[position].certificate
    return changes.roles_of(holder_of(z85_encode(machine.curve_key), machine.signing_key), machine.roles)


class PausedWatches:
    """Reports an incident while the policy forbids an existing watch or group membership, which is then paused.

    Watches or memberships with the same description share one incident.
    """

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        self._paused: dict[Hashable, str] = {}
        self._counts: Counter[str] = Counter()

    def __bool__(self) -> bool:
        return bool(self._paused)

    def begin(self, paused: Hashable, what: str, refusal: str) -> None:
        """Report a paused watch or membership.

        ``what`` describes it, as in ``watch of rooms/``. ``refusal`` names the line that would allow it.
        """
        if paused not in self._paused:
            self._paused[paused] = what
            self._counts[what] += 1
            reason = f"the {what} is paused until the policy allows it again: {refusal}"
            self._incidents.begin(IncidentKind.PAUSED_BY_POLICY, source=what, reason=reason)

    def end(self, paused: Hashable) -> None:
        """End the report, because the watch is allowed again or closed. Does nothing if it was not paused."""
        if (what := self._paused.pop(paused, None)) is not None:
            self._counts[what] -= 1
            if not self._counts[what]:
                del self._counts[what]
                self._incidents.end(IncidentKind.PAUSED_BY_POLICY, source=what)

    def end_all_but(self, still: Container[Hashable]) -> None:
        for paused in [paused for paused in self._paused if paused not in still]:
            self.end(paused)
