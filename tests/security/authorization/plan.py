"""What a seed decides: the programs, and the steps that change the policy, revoke machines and replace programs."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import StrEnum

from tests.security.authorization.policy import CAPABILITIES, GUESTS, HUB, OPEN, Policy, draw_policy

STEPS = 4
NEWCOMER_IDS = 10


class Kind(StrEnum):
    """A way to send a message."""

    SEND = "send"
    READY = "send with wait_for_ready"
    DURABLE = "durable send"
    REQUEST = "request"
    STREAM = "stream"
    BROADCAST = "broadcast"
    TOPIC = "topic"
    DURABLE_TOPIC = "durable topic"
    QUEUE = "queue group"
    DURABLE_QUEUE = "durable message for a queue group"
    DURABLE_GROUP = "durable queue group"


# These kinds go to an id or to a capability.
DIRECT = (Kind.SEND, Kind.READY, Kind.DURABLE, Kind.REQUEST, Kind.STREAM)
DURABLE = (Kind.DURABLE, Kind.DURABLE_TOPIC, Kind.DURABLE_QUEUE, Kind.DURABLE_GROUP)
QUEUED = (Kind.QUEUE, Kind.DURABLE_QUEUE, Kind.DURABLE_GROUP)
TOPIC_OF = {
    Kind.TOPIC: "news",
    Kind.DURABLE_TOPIC: "news",
    Kind.QUEUE: "jobs",
    Kind.DURABLE_QUEUE: "jobs",
    Kind.DURABLE_GROUP: "invoices",
}


class Stop(StrEnum):
    END = "normal end"
    KILL = "kill"
    # The process is suspended first, so that messages wait for it at their senders.
    FREEZE_AND_KILL = "freeze and kill"


@dataclass(frozen=True)
class Program:
    """A program with one receiving agent, which has a fixed id and one capability."""

    machine: str
    agent_id: int
    capability: str
    topics: tuple[str, ...]

    def __str__(self) -> str:
        return f"agent {self.agent_id} ({', '.join((self.capability, *self.topics))}) on {self.machine}"


@dataclass(frozen=True)
class Apply:
    # None removes the policy.
    policy: Policy | None
    is_dry_run: bool = False
    # This machine is cut off meanwhile, so that it learns of the policy late.
    cut_off: str | None = None

    def __str__(self) -> str:
        lines = [f"dry run: {self.is_dry_run}, cut off: {self.cut_off}"]
        lines += [f"{machine}: {rights}" for machine, rights in (self.policy or {}).items() if machine != HUB]
        return "\n             ".join(lines)


@dataclass(frozen=True)
class Revoke:
    machine: str


@dataclass(frozen=True)
class Replace:
    """A program stops, and another one takes its agent's id. A policy may change in between."""

    stop: Stop
    successor: Program
    meanwhile: Apply | None
    # This program starts first, with a new id, and so takes the node name that has become free.
    newcomer: Program | None


Step = Apply | Revoke | Replace


@dataclass(frozen=True)
class Plan:
    seed: int
    programs: tuple[Program, ...]
    kinds: tuple[Kind, ...]
    handler_s: float
    has_roles: bool
    # This machine is ephemeral, so others store and forward its durable messages. It gets its rights by role.
    ephemeral: str | None
    steps: tuple[Step, ...]


def draw_plan(seed: int) -> Plan:
    """Each seed leaves out some kinds of message, so that the others are frequent enough to meet each step."""
    rng = random.Random(seed)
    machines = [HUB, *GUESTS, *rng.sample(GUESTS, rng.randint(0, 1))]
    programs = [_draw_program(rng, machine, agent_id) for agent_id, machine in enumerate(machines, 1)]
    kinds = [rng.choice([Kind.SEND, Kind.DURABLE]), *rng.sample(list(Kind), rng.randint(1, 4))]
    has_roles = rng.random() < 0.5
    return Plan(
        seed,
        tuple(programs),
        kinds=tuple(dict.fromkeys(kinds)),
        handler_s=rng.choice([0, 0.05, 0.2]),
        has_roles=has_roles,
        ephemeral=rng.choice([None, GUESTS[-1]]) if has_roles else None,
        steps=tuple(_draw_steps(rng, programs[1:])),
    )


def _draw_program(rng: random.Random, machine: str, agent_id: int) -> Program:
    topics = tuple(topic for topic in dict.fromkeys(TOPIC_OF.values()) if rng.random() < 0.6)
    return Program(machine, agent_id, rng.choice(CAPABILITIES), topics)


def _draw_steps(rng: random.Random, programs: list[Program]) -> list[Step]:
    """The hub's program never stops. A revoked machine keeps running, and is otherwise left alone."""
    # A kill loses the last entries of the audit log, so some seeds have none.
    stops = rng.choice([[Stop.END], list(Stop), [Stop.FREEZE_AND_KILL]])
    running = {program.agent_id: program for program in programs}
    members = list(GUESTS)
    steps: list[Step] = [Apply(rng.choice([draw_policy(rng), draw_policy(rng), OPEN, None]))]
    while len(steps) < STEPS:
        choice = rng.random()
        candidates = [program for program in running.values() if program.machine in members]
        if choice < 0.15 and len(members) == len(GUESTS):
            steps.append(Revoke(members.pop(rng.randrange(len(members)))))
        elif choice < 0.5 or not candidates:
            steps.append(_draw_apply(rng, members))
        else:
            old = rng.choice(candidates)
            other = _draw_program(rng, rng.choice(members), old.agent_id)
            successor = rng.choice([old, replace(old, machine=other.machine), other, other])
            running[old.agent_id] = successor
            meanwhile = rng.choice([None, None, Apply(draw_policy(rng))])
            newcomer = rng.choice([None, _draw_program(rng, old.machine, NEWCOMER_IDS + len(steps))])
            steps.append(Replace(rng.choice(stops), successor, meanwhile, newcomer))
    return steps


def _draw_apply(rng: random.Random, members: list[str]) -> Apply:
    if rng.random() < 0.1:
        return Apply(None)
    return Apply(draw_policy(rng), is_dry_run=rng.random() < 0.2, cut_off=rng.choice([None, None, rng.choice(members)]))
