"""A policy as plain data, and the oracle. It uses none of zmesh's code, and follows docs/reference/policy.md."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

# The first machine has the certificate authority, and every policy allows it everything.
HUB = "hub"
GUESTS = ("ada", "bob", "cyd")
CAPABILITIES = ("billing", "display")
TOPICS = ("news", "jobs", "invoices")


@dataclass(frozen=True)
class Rights:
    """What one machine may do. The default is everything."""

    offer: Sequence[str] = CAPABILITIES
    ask: Sequence[str] = CAPABILITIES
    publish: Sequence[str] = TOPICS
    subscribe: Sequence[str] = TOPICS
    # A watcher gets the events of a topic, but none of its queue groups.
    watch: Sequence[str] = ()
    sends_to_everyone: bool = True


Policy = Mapping[str, Rights]
OPEN: Policy = {machine: Rights() for machine in (HUB, *GUESTS)}


def may_offer(policy: Policy, machine: str, capability: str) -> bool:
    return capability in policy[machine].offer


def may_send(policy: Policy, sender: str, receiver: str, capability: str) -> bool:
    """Whether one machine may send to an agent on another, which has this capability."""
    may_ask = capability in policy[sender].ask and may_offer(policy, receiver, capability)
    return may_ask or may_broadcast(policy, sender)


def may_broadcast(policy: Policy, sender: str) -> bool:
    return policy[sender].sends_to_everyone


def may_publish(policy: Policy, sender: str, topic: str) -> bool:
    return topic in policy[sender].publish


def may_receive(policy: Policy, receiver: str, topic: str, *, in_queue_group: bool) -> bool:
    rights = policy[receiver]
    return topic in rights.subscribe or (topic in rights.watch and not in_queue_group)


def role_may_publish(enforced: Policy | None, machine: str, topic: str, *, by_role: bool) -> bool:
    """Whether a token with a machine's role may publish to a topic. Only an enforced policy can grant that."""
    return enforced is not None and by_role and may_publish(enforced, machine, topic)


def draw_policy(rng: random.Random) -> Policy:
    def some(names: Sequence[str], share: float = 0.7) -> list[str]:
        return [name for name in names if rng.random() < share]

    def draw_rights() -> Rights:
        return Rights(
            offer=some(CAPABILITIES),
            ask=some(CAPABILITIES),
            publish=some(TOPICS),
            subscribe=some(TOPICS),
            watch=some(TOPICS, 0.3),
            sends_to_everyone=rng.random() < 0.4,
        )

    return {HUB: Rights()} | {machine: draw_rights() for machine in GUESTS}


def role_of(machine: str) -> str:
    return f"role-of-{machine}"


def text_of(policy: Policy, *, by_role: bool) -> str:
    """Write a policy file, whose parties list either the machines or their roles."""
    lines = [f'[of-{HUB}]\nnodes = ["{HUB}"]\nmay.do = "everything"']
    for machine in GUESTS:
        rights = policy[machine]
        lines.append(f"[of-{machine}]")
        lines.append(f'roles = ["{role_of(machine)}"]' if by_role else f'nodes = ["{machine}"]')
        permissions = {
            "offer": rights.offer,
            "ask": rights.ask,
            "publish-to": rights.publish,
            "subscribe-to": rights.subscribe,
            "watch": rights.watch,
            "send-to": ["everyone"] if rights.sends_to_everyone else [],
        }
        lines += [f"may.{act} = {json.dumps(names)}" for act, names in permissions.items() if names]
    return "\n".join(lines)
