"""Access control on one node, by the policy in force. Without a policy, everything is allowed.

Callers ask when messages arrive, and name the sender that the connection has authenticated. ``AccessControl`` looks up
the node and its agents in the registry, and asks the policy. It caches its decisions until one of these changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Final, Protocol

from msgspec import Struct

from zmesh.core.membership.messages import AgentRecord
from zmesh.core.trust import CertificateRefused
from zmesh.errors import Refused
from zmesh.security.certificates import Verifier, decode_chain
from zmesh.security.policy.rules import ANYTHING, EVERYONE, Act, Actor, Policy
from zmesh.security.policy.sentences import KEYS
from zmesh.security.sealing import is_sealed

MAX_ADMITTED: Final = 65_536  # pairs of agents, some 10 MB
MAX_ACTORS: Final = 10_000
MAX_REFUSALS: Final = 1000  # kinds of refusals that are counted separately
NOBODY: Final = 0  # the agent id of messages from the node itself
KEYED: Final = "keyed"  # in the metadata of an agent that sends and answers for keyed agents: their name
OTHERS: Final = "others"  # refusals beyond ``MAX_REFUSALS``
SUSPENDED: Final = "the node cannot write its audit log, and the policy of the mesh lets nothing in until it can"


class Directory(Protocol):
    """The nodes and agents of the mesh: the registry."""

    def home_of(self, agent_id: int) -> str | None:
        """The node that an agent belongs to."""

    def certificate_of(self, node_id: str) -> bytes | None:
        """The certificate of a node; None if the node is not known."""

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        """The agents of a node, by id."""


class Refusal(Struct, frozen=True):
    """A request that the policy forbids. ``what`` is the end of a sentence for ``zmesh policy explain``."""

    node: str  # the node that was refused
    what: str  # ``ask map``, for example
    count: int  # how often


class NodePolicy(Struct, frozen=True):
    """The policy on one node."""

    node_id: str  # the node's name
    number: int = 0  # the number of the policy in force there; 0 if there is none, or the node does not answer
    enforces: bool = True  # False for a node of an earlier version, which allows everything
    # since this policy is in force, the most frequent first; only administrators get them
    refusals: tuple[Refusal, ...] = ()


class PolicyStatus(Struct, frozen=True):
    """The policy of a mesh, and the nodes where it is in force. Without a policy, everything is allowed."""

    number: int  # the policy's number; 0 if there is none
    text: str  # the text of the policy's file
    is_observed: bool  # nodes refuse nothing, and only count what they would refuse
    by: str  # the node on which it was signed
    at_ms: int  # when it was signed, in ms since the epoch
    nodes: tuple[NodePolicy, ...]  # all nodes that are up, or only suspected

    @property
    def missing(self) -> list[str]:
        """The nodes where this policy is not in force yet."""
        return [node.node_id for node in self.nodes if node.enforces and node.number < self.number]

    @property
    def refusals(self) -> list[Refusal]:
        """The refusals of all nodes, added up. They include those that were only observed."""
        found: Counter[tuple[str, str]] = Counter()
        for node in self.nodes:
            for refusal in node.refusals:
                found[refusal.node, refusal.what] += refusal.count
        return [Refusal(node, what, times) for (node, what), times in found.most_common()]


class AccessControl:
    """Decides what other nodes and agents may do on this node. Used on the event loop's thread."""

    def __init__(self, own: str, directory: Directory, roles_of: Callable[[str, bytes], tuple[str, ...]]) -> None:
        """``roles_of(node, certificate)`` checks the certificate, and returns its roles."""
        # sending node, its agent, and the receiving agent on this node
        self.admitted: dict[tuple[str, int, int], None] = {}
        self.policy: Policy | None = None
        self.is_observing = False  # refuse nothing, and only count what would be refused
        self.on_policy: list[Callable[[], None]] = []  # called when another policy comes into force
        # called with a node and its agent when they are allowed to send
        self.on_sender: list[Callable[[str, int], None]] = []
        self._own, self._directory, self._roles_of = own, directory, roles_of
        self._publishers: dict[tuple[str, str | None, int], None] = {}  # node, group and agent that may publish
        self._actors: dict[tuple[str, int | None], Actor] = {}
        self._refusals: Counter[tuple[str, str]] = Counter()
        self.logged_elsewhere: Counter[tuple[str, str]] = Counter()  # those of them that nodes passed on as they left
        # by node, and the agent of another node in whose name it has sent
        self.impostors: Counter[tuple[str, int]] = Counter()
        self._has_audit = True

    def install(self, policy: Policy | None, *, is_observing: bool = False) -> None:
        """Use this policy from now on. None allows everything."""
        self.policy, self.is_observing = policy, is_observing
        self._refusals.clear()
        self.logged_elsewhere.clear()
        self.mesh_changed()
        for call in self.on_policy:
            call()

    def mesh_changed(self) -> None:
        """Clear the cached decisions, because a node or an agent has joined, changed or left."""
        self.admitted.clear()
        self._publishers.clear()
        self._actors.clear()

    def note_audit(self, *, is_written: bool) -> None:
        """Note whether the audit log can be written now."""
        self._has_audit = is_written
        self.mesh_changed()

    @property
    def is_suspended(self) -> bool:
        """Whether nothing is allowed now, because the policy requires an audit log, and it cannot be written."""
        return not self._has_audit and self.policy is not None and self.policy.needs_audit

    def note_impostor(self, node_id: str, agent_id: int) -> None:
        """Count a message that a node has sent in the name of an agent that is not its own, or that is unknown."""
        key = node_id, agent_id
        if key in self.impostors or len(self.impostors) < MAX_REFUSALS:
            self.impostors[key] += 1

    # -- messages for agents -------------------------------------------------------------------------------------------

    def may_send(self, node_id: str, from_agent: int, to_agent: int, count: int = 1) -> bool | None:
        """Whether an agent of that node may send to an agent of this one. If so, they are added to ``admitted``.

        None means not now: the record of the sending agent may still be on its way, or the audit log cannot be written.
        ``count`` is the number of messages.
        """
        if self.is_suspended:
            return None
        if node_id != self._own:
            if self._is_anothers(node_id, from_agent):
                return None
            if self.policy is not None and not self._lets_send(self.policy, node_id, from_agent, to_agent):
                if not self._knows(node_id, from_agent):
                    return None
                if not self._refuse(node_id, *self._what_is(to_agent), count):
                    return False
        if len(self.admitted) >= MAX_ADMITTED:
            self.admitted.clear()
        self.admitted[node_id, from_agent, to_agent] = None
        for call in self.on_sender:
            call(node_id, from_agent)
        return True

    def would_admit(self, node_id: str, from_agent: int, to_node: str, to_agent: int, group: str) -> bool:
        """Whether another node would accept such a message, or one to ``group``. Nothing is counted."""
        if (policy := self.policy) is None or self.is_observing:
            return True
        sender = self._actor(policy, node_id, from_agent)
        if group:
            return policy.find(sender, Act.PUBLISH, group) is not None
        return policy.find_for_message(sender, self._actor(policy, to_node, to_agent)) is not None

    def _lets_send(self, policy: Policy, node_id: str, from_agent: int, to_agent: int) -> bool:
        sender, receiver = self._actor(policy, node_id, from_agent), self._actor(policy, self._own, to_agent)
        return policy.find_for_message(sender, receiver) is not None

    def _what_is(self, agent_id: int) -> tuple[Act, str]:
        """The act and the target of a message to an agent of this node, in the words of a policy."""
        agent = self._directory.agents_of(self._own).get(agent_id)
        claimed = _claims_of(agent) if agent is not None else ()
        return (Act.ASK, claimed[0]) if claimed else (Act.SEND, f"agent {agent_id}")

    def _is_anothers(self, node_id: str, agent_id: int) -> bool:
        return agent_id != NOBODY and self._directory.home_of(agent_id) not in (node_id, None)

    def _knows(self, node_id: str, agent_id: int | None) -> bool:
        """Whether everything is known that decides what the agent may do."""
        is_known = self._directory.certificate_of(node_id) is not None
        return is_known and (not agent_id or agent_id in self._directory.agents_of(node_id))

    def may_publish(self, node_id: str, group: str | None, agent_id: int) -> bool | None:
        """Whether agents of this node may get what that agent publishes to a group, or broadcasts if that is None.

        Returns as ``may`` does.
        """
        key = node_id, group, agent_id
        if key in self._publishers:
            return True
        act, target = (Act.SEND, EVERYONE) if group is None else (Act.PUBLISH, group)
        verdict = self.may(node_id, act, target, agent_id)
        if verdict:
            if len(self._publishers) >= MAX_ADMITTED:
                self._publishers.clear()
            self._publishers[key] = None
            for call in self.on_sender:
                call(node_id, agent_id)
        return verdict

    def may_publish_openly(self, node_id: str, group: str | None) -> bool:
        """Whether agents of this node may get what that node publishes to a group, or broadcasts, without a seal."""
        policy = self.policy
        if policy is None or not policy.sealed_groups or group is None or node_id == self._own:
            return True
        return not policy.needs_sealed_messages(group) or self._refuse(node_id, Act.PUBLISH, group)

    def check_publish_openly(self, group: str | None) -> None:
        """Raises ``Refused`` if the policy requires messages to a group to be sealed."""
        policy = self.policy
        if policy is not None and group is not None and not self.is_observing and policy.needs_sealed_messages(group):
            raise Refused(
                f"the policy of the mesh wants messages to the group {group!r} sealed: "
                f"agent.publish({group!r}, payload, sealed=True)"
            )

    # -- everything else -----------------------------------------------------------------------------------------------

    def may(self, node_id: str, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> bool | None:
        """Whether that agent may do this on this node. Without ``agent_id``, whether any agent of the node may.

        None means not now, as for ``may_send``. If ``target`` is a pattern, all that it matches must be allowed.
        """
        if self.is_suspended:
            return None
        if node_id == self._own:
            return True
        if agent_id is not None and self._is_anothers(node_id, agent_id):
            return None
        policy = self.policy
        if policy is None or policy.find(self._actor(policy, node_id, agent_id), act, target) is not None:
            return True
        if not self._knows(node_id, agent_id):
            return None
        return self._refuse(node_id, act, target)

    def check(self, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> None:
        """Raises ``Refused`` if other nodes would refuse this to an agent of this node, so that its user knows at once.

        The refusal is counted here, also if it is only observed, because no other node may get the request.
        """
        policy = self.policy
        if policy is None or policy.find(self._actor(policy, self._own, agent_id), act, target) is not None:
            return
        if not self._refuse(self._own, act, target):
            raise Refused(explain_refusal(self._own, act, target))

    def forbids(self, act: Act, target: str) -> bool:
        """Whether the policy lets no agent of this node do this at other nodes. Nothing is counted."""
        policy = self.policy
        return policy is not None and policy.find(self._actor(policy, self._own, None), act, target) is None

    def check_below(self, act: Act, prefix: str) -> None:
        """Raises ``Refused`` if there is no name with this prefix to which this node may do this."""
        policy = self.policy
        if policy is not None and not policy.allows_below(self._actor(policy, self._own, None), act, prefix):
            self.check(act, prefix)

    def allows(self, act: Act, target: str = ANYTHING, agent_id: int | None = None) -> bool:
        """Whether other nodes allow this to an agent of this node."""
        policy = self.policy
        if policy is None or self.is_observing:
            return True
        return policy.find(self._actor(policy, self._own, agent_id), act, target) is not None

    def check_sealed(self, key: str, value: bytes | None) -> None:
        """Raises ``Refused`` if the policy requires the value of a key to be sealed, and this one is not.

        None stands for a value that cannot be sealed.
        """
        if not self.may_hold(key, value):
            raise Refused(explain_unsealed(key))

    def may_hold(self, key: str, value: bytes | None) -> bool:
        """Whether a key of shared state may have this value. The policy may require it to be sealed."""
        policy = self.policy
        if policy is None or self.is_observing or not policy.needs_seal(key):
            return True
        return value is not None and is_sealed(value)

    def allows_roles(self, roles: tuple[str, ...], act: Act, target: str, reached: Collection[int] = ()) -> bool:
        """Whether a caller with these roles may do this.

        ``reached`` has the agents that a message may go to. It is also allowed if the caller may send to each of them.
        """
        policy = self.policy
        if policy is None:
            return True
        actor = Actor("", roles)
        if act is not Act.SEND and policy.find(actor, act, target) is not None:
            return True
        return bool(reached) and all(self._may_reach(policy, actor, agent_id) for agent_id in reached)

    def check_roles(self, roles: tuple[str, ...], act: Act, target: str, reached: Collection[int] = ()) -> None:
        """Raises ``Refused`` if the roles do not allow this. It is counted here: no other node gets the request."""
        if not self.allows_roles(roles, act, target, reached) and not self._refuse(self._own, act, target):
            raise Refused(explain_refusal(f"the role {' or '.join(roles)}", act, target))

    def _may_reach(self, policy: Policy, sender: Actor, agent_id: int) -> bool:
        node_id = self._directory.home_of(agent_id)
        return node_id is not None and bool(policy.find_for_message(sender, self._actor(policy, node_id, agent_id)))

    def check_ask(self, capability: str, agent_id: int) -> None:
        """See ``check``, for a message to any agent with a capability.

        If this node may send to some party, nothing is refused here, since the receiver may belong to that party.
        """
        policy = self.policy
        if policy is None or not policy.allows_some(self._actor(policy, self._own, agent_id), Act.SEND):
            self.check(Act.ASK, capability, agent_id)

    def is_granted(self, node_id: str, act: Act, target: str = ANYTHING) -> bool:
        """Whether a line of the policy lets some agent of the node do this. False without a policy."""
        policy = self.policy
        return policy is not None and policy.find(self._actor(policy, node_id, None), act, target) is not None

    def may_some(self, node_id: str, act: Act) -> bool:
        """Whether there is any target to which a node may do this."""
        policy = self.policy
        return policy is None or self.is_observing or policy.allows_some(self._actor(policy, node_id, None), act)

    def may_keep_state(self, node_id: str) -> bool:
        """Whether a node may hold copies of all keys, and pass on others' writes: it may read and write everything."""
        policy = self.policy
        if policy is None or self.is_observing:
            return True
        actor = self._actor(policy, node_id, None)
        return all(policy.find(actor, act, ANYTHING) is not None for act in (Act.READ, Act.WRITE))

    def actor_of(self, node_id: str) -> Actor:
        """The node with all of its agents, as the subject of a decision."""
        return Actor(node_id) if self.policy is None else self._actor(self.policy, node_id, None)

    def may_offer(self, node_id: str, capability: str) -> bool:
        """Whether the policy accepts a capability of that node's agents."""
        policy = self.policy
        if policy is None or policy.find(Actor(node_id, self._roles(node_id)), Act.OFFER, capability) is not None:
            return True
        return self.is_observing and self._refuse(node_id, Act.OFFER, capability)

    def _actor(self, policy: Policy, node_id: str, agent_id: int | None) -> Actor:
        actor = self._actors.get((node_id, agent_id))
        if actor is None:
            agents = self._directory.agents_of(node_id)
            chosen = agents.values() if agent_id is None else filter(None, [agents.get(agent_id)])
            claimed = dict.fromkeys(name for agent in chosen for name in _claims_of(agent))
            if len(self._actors) >= MAX_ACTORS:
                self._actors.clear()
            actor = self._actors[node_id, agent_id] = policy.actor(node_id, self._roles(node_id), claimed)
        return actor

    def _roles(self, node_id: str) -> tuple[str, ...]:
        certificate = self._directory.certificate_of(node_id)
        return self._roles_of(node_id, certificate) if certificate is not None else ()

    # -- refusals ------------------------------------------------------------------------------------------------------

    def _refuse(self, node_id: str, act: Act, target: str, count: int = 1) -> bool:
        """Count a refusal. Returns True if this node only observes."""
        self.count_refusal(node_id, str(act) if act is Act.ADMINISTER else f"{act} {target}", count)
        return self.is_observing

    def count_refusal(self, node_id: str, what: str, count: int, *, is_logged: bool = False) -> None:
        """Count what was refused to a node's machine. With ``is_logged``, another node has audited it already."""
        key = machine_of(node_id), what
        if key not in self._refusals and len(self._refusals) >= MAX_REFUSALS:
            key = OTHERS, ""
        self._refusals[key] += count
        if is_logged:
            self.logged_elsewhere[key] += count

    def refusals(self) -> list[Refusal]:
        """All refusals of the policy in force, also those that were only observed, the most frequent first."""
        return [Refusal(node, what, count) for (node, what), count in self._refusals.most_common()]


def _claims_of(agent: AgentRecord) -> tuple[str, ...]:
    """An agent's capabilities. For a policy, the name of keyed agents is a capability of the agent that hosts them."""
    return (*agent.capabilities, agent.metadata[KEYED]) if KEYED in agent.metadata else agent.capabilities


def machine_of(node_id: str) -> str:
    """The machine of a node. A policy names machines; their further nodes have names below theirs, as in desk/2."""
    return node_id.partition("/")[0]


def explain_refusal(who: str, act: Act, target: str) -> str:
    """The error text for a refused caller. It reveals nothing that the caller has not named."""
    key = next(key for key, each in KEYS.items() if each is act)
    value = "true" if act is Act.ADMINISTER else f'["{target}"]'
    what = "" if act is Act.ADMINISTER else f" {target}"
    return f"the policy of the mesh does not let {machine_of(who)} {act}{what}: it needs the line may.{key} = {value}"


def explain_unsealed(key: str) -> str:
    """The error for a value that must be sealed and is not."""
    return (
        f"the policy of the mesh wants the value of {key!r} sealed: name the nodes that may read it, as in "
        f"state.put({key!r}, data, readers=['desk'])"
    )


def explain_refused_message(who: str, to_agent: int) -> str:
    """The error text for a refused message to an agent. It does not reveal whether the agent exists."""
    return (
        f"the policy of the mesh does not let {machine_of(who)} send to agent {to_agent}: it needs may.ask with what "
        "that agent can do, or may.send-to with a party that it belongs to"
    )


class EmptyDirectory:
    """The ``Directory`` of a node that knows no other node."""

    def home_of(self, agent_id: int) -> str | None:
        return None

    def certificate_of(self, node_id: str) -> bytes | None:
        return None

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return {}


def certified_roles(verifier: Verifier, now_ms: Callable[[], int]) -> Callable[[str, bytes], tuple[str, ...]]:
    """A function that returns the roles of a node: those of its machine, which also apply to ``machine/...``."""

    def roles_of(node_id: str, certificate: bytes) -> tuple[str, ...]:
        try:
            if verifier.verify(certificate, now_ms()).name != node_id:
                return ()
        except CertificateRefused:
            return ()
        machines = (link.certificate for link in decode_chain(certificate) if "/" not in link.certificate.name)
        return next((machine.roles for machine in machines), ())

    return roles_of
