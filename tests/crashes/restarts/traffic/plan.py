"""What a seed decides: the programs of each machine, their load, and the steps that stop and restart them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from zmesh.testing import LAN, Conditions

MACHINES = ("desk", "lamp", "shed", "yard")
# The first program runs on the first machine until the end. So every kind of message always has a receiver.
SERVER = 1
# Pinned work names this machine.
PINNED_MACHINE = MACHINES[1]
STEPS = 2
# Stopped machines stay away for this long, which is longer than any store may be unavailable.
NIGHT_S = 8.0
# A steady flow of events can use up the whole grace period, and the default would only make each seed slower.
GRACE_PERIOD_S = 3.0


class Kind(StrEnum):
    """A way to send a message."""

    COMMAND = "send to an id"
    READY = "send with wait_for_ready"
    WORK = "send to a capability"
    PINNED_WORK = "send to a capability on one machine"
    REQUEST = "request"
    RESULT = "send from a handler"
    QUEUE = "queue group"
    TOPIC = "topic"
    BROADCAST = "broadcast"
    DURABLE_COMMAND = "durable send to an id"
    DURABLE_WORK = "durable send to a capability"
    DURABLE_QUEUE = "durable queue group"
    ACTOR = "actor"


PUBLISHED = (Kind.QUEUE, Kind.TOPIC, Kind.BROADCAST)
BASIC = (Kind.READY, Kind.WORK, Kind.REQUEST, *PUBLISHED)
TO_AN_ID = (Kind.COMMAND, Kind.READY, Kind.RESULT, Kind.DURABLE_COMMAND)
TO_ALL = (Kind.TOPIC, Kind.BROADCAST)
# A stopping agent gives these to another, unless it has begun them.
MOVABLE = (Kind.WORK, Kind.REQUEST)
DURABLE = (Kind.DURABLE_COMMAND, Kind.DURABLE_WORK, Kind.DURABLE_QUEUE)


class Stop(StrEnum):
    END = "normal end"
    CTRL_C = "Ctrl-C"
    SIGTERM = "SIGTERM"
    # After each of the next two, the program ends normally.
    CLOSE = "close"
    DRAIN = "drain"
    CRASH = "crash"


EXITS = (Stop.END, Stop.CTRL_C, Stop.SIGTERM)


@dataclass(frozen=True)
class Worker:
    """How the agent with a program's fixed id handles its messages, if it does not simply keep up with the load."""

    handler_s: float
    concurrency: int | None = None
    # It reads its messages with ``async for``, in a task that ends with the program's main function.
    is_loop: bool = False
    # Each call ends by sending a result to the server.
    sends_results: bool = False

    @property
    def has_backlog(self) -> bool:
        return self.is_loop or self.concurrency is not None


@dataclass(frozen=True)
class BackgroundTask:
    """A task that nobody cancels. It sends from the start of its program's stop, for as long as it can."""

    kind: Kind
    interval_s: float


@dataclass(frozen=True)
class Program:
    """Something that a user starts again and again. Its number is also the fixed id of its receiving agent."""

    number: int
    machine: str
    receives: bool = True
    sends: bool = True
    # A client runs a node of its own that stores nothing. It sends, and subscribes to the topic.
    is_client: bool = False
    is_voter: bool = False
    fixed_name: str | None = None
    # If this is set, the agent with the fixed id sends, and its messages for an id go to this one.
    partner: int | None = None
    worker: Worker | None = None
    background: BackgroundTask | None = None
    grace_period_s: float = GRACE_PERIOD_S

    def __str__(self) -> str:
        return f"{'client' if self.is_client else 'program'} {self.number} on {self.machine}"


@dataclass(frozen=True)
class Load:
    kinds: tuple[Kind, ...]
    # The rate of each kind, of all senders together.
    messages_per_s: float
    payload_bytes: int
    handler_s: float

    def __str__(self) -> str:
        amount = f"{self.messages_per_s} messages per second of {self.payload_bytes} bytes"
        return f"{amount}, handled in {self.handler_s} s: {', '.join(self.kinds)}"


@dataclass(frozen=True)
class Cut:
    """A machine is cut off from the others, shortly before the stops of a step."""

    machine: str
    lead_s: float
    duration_s: float


@dataclass(frozen=True)
class Replacement:
    """A program that takes over an id. It starts ``after_s`` after the stop has begun, which can be negative."""

    program: Program
    after_s: float


@dataclass(frozen=True)
class Step:
    """Some programs stop, and each starts again ``away_s`` after its end, unless it has a ``replacement``."""

    # How long after the start of the step each program stops.
    delays_s: dict[Program, float]
    stop: Stop
    away_s: float
    cut: Cut | None = None
    # Just before its end, the program sends a backlog of this kind over a slow link.
    backlog: Kind | None = None
    replacement: Replacement | None = None


@dataclass(frozen=True)
class Script:
    """A short program that stores durable messages."""

    name: str | None
    messages: int
    crashes: bool = False
    # This many other programs run on its machine meanwhile.
    neighbours: int = 0
    has_receiver: bool = True


@dataclass(frozen=True)
class Scripts:
    """The scripts that run one after another, when all other programs have stopped."""

    kind: Kind
    machine: str
    receiving_machine: str
    handler_s: float
    runs: tuple[Script, ...]


@dataclass(frozen=True)
class Plan:
    seed: int
    programs: tuple[Program, ...]
    load: Load
    steps: tuple[Step, ...]
    # How all programs stop after the last step.
    last_stop: Stop
    # A policy gives this machine only the rights that its programs need. None means that there is no policy.
    guest: str | None
    # The programs use QUORUM and STRONG keys.
    uses_stores: bool = True
    conditions: Conditions = LAN
    scripts: Scripts | None = None

    @property
    def machines(self) -> list[str]:
        replacements = [step.replacement.program for step in self.steps if step.replacement]
        return list(dict.fromkeys(program.machine for program in (*self.programs, *replacements)))


def draw_plan(seed: int, machine_count: int | None = None, step_count: int = STEPS) -> Plan:
    """Each seed leaves out some features, because one that slows a stop down can hide the races of the others."""
    rng = random.Random(seed)
    machines = MACHINES[: machine_count or rng.choice([2, 3, 3, 4])]
    guest = machines[-1] if len(machines) > 1 and rng.random() < 0.3 else None
    programs = _draw_programs(rng, machines, guest)
    load = _draw_load(rng)
    # Only the last step may disturb the network, so that all others count as an ordinary day.
    steps = [_draw_step(rng, programs[1:]) for _ in range(step_count)]
    if steps and len(machines) > 1:
        draw_last = rng.choice([_draw_step, _draw_step, _draw_step_with_cut, _draw_step_with_cut, _draw_backlog_step])
        steps[-1] = draw_last(rng, programs[1:])
    last_stop = rng.choice(EXITS)
    # An exit that waits for its events also delivers its direct messages, which could hide their loss.
    if rng.random() < 0.2:
        load = replace(load, kinds=tuple(kind for kind in load.kinds if kind not in PUBLISHED))
    return Plan(seed, tuple(programs), load, tuple(steps), last_stop, guest)


def _draw_programs(rng: random.Random, machines: Sequence[str], guest: str | None) -> list[Program]:
    has_voters = rng.random() < 0.5
    has_fixed_names = rng.random() < 0.25
    programs = [Program(SERVER, machines[0], is_voter=True)]
    for machine in machines:
        is_server_machine = machine == machines[0]
        count = rng.randint(0, 1) if is_server_machine and len(machines) > 1 else rng.choice([1, 2, 2, 3])
        for index in range(count):
            number = len(programs) + 1
            is_first = index == 0 and not is_server_machine
            receives, sends = rng.choice([(True, False), (False, True), (True, True)])
            is_voter = has_voters and is_first and machine != guest
            name = f"{machine}/program-{number}" if has_fixed_names and not is_first else None
            programs.append(Program(number, machine, receives, sends, is_voter=is_voter, fixed_name=name))
    if rng.random() < 0.5:
        # The guest's rights depend on a capability, and a client has none.
        machine = rng.choice([each for each in machines if each != guest])
        programs.append(Program(len(programs) + 1, machine, receives=False, is_client=True))
    return programs


def _draw_load(rng: random.Random) -> Load:
    kinds = list(BASIC)
    for optional in (Kind.COMMAND,), DURABLE, (Kind.ACTOR,):
        if rng.random() < 0.5:
            kinds += optional
    return Load(
        tuple(kinds),
        messages_per_s=rng.choice([5, 10, 20]),
        payload_bytes=rng.choice([16, 1000, 40_000]),
        handler_s=rng.choice([0, 0.002, 0.02, 0.2]),
    )


def _draw_step(rng: random.Random, programs: Sequence[Program]) -> Step:
    """Stop some programs, or all programs of some machines."""
    machines = list(dict.fromkeys(each.machine for each in programs if each.machine != MACHINES[0]))
    if machines and rng.random() < 0.5:
        count = rng.choice([1, rng.randint(1, len(machines)), len(machines)])
        stopped = rng.sample(machines, count)
        chosen = [each for each in programs if each.machine in stopped]
        away_s = rng.choice([1.0, NIGHT_S, NIGHT_S])
    else:
        chosen = rng.sample(programs, rng.randint(1, min(3, len(programs))))
        away_s = rng.choice([0.2, 1.0, NIGHT_S])
    spread_s = rng.choice([0, 0.1, 0.5])
    return Step({each: rng.uniform(0, spread_s) for each in chosen}, rng.choice(EXITS), away_s)


def _draw_step_with_cut(rng: random.Random, programs: Sequence[Program]) -> Step:
    """Either a machine that stops nothing is offline for long, or any machine has a short outage."""
    step = _draw_step(rng, programs)
    machines = list(dict.fromkeys([MACHINES[0], *(each.machine for each in programs)]))
    bystanders = [machine for machine in machines if all(each.machine != machine for each in step.delays_s)]
    lead_s = rng.uniform(0, 1.5)
    if bystanders and rng.random() < 0.5:
        cut = Cut(rng.choice(bystanders), lead_s, rng.uniform(8, 11))
    else:
        cut = Cut(rng.choice(machines), lead_s, rng.uniform(2, 5))
    return Step(step.delays_s, step.stop, step.away_s, cut)


def _draw_backlog_step(rng: random.Random, programs: Sequence[Program]) -> Step:
    senders = [each for each in programs if each.sends]
    if not senders:
        return _draw_step(rng, programs)
    backlog = rng.choice([Kind.READY, Kind.WORK, Kind.QUEUE, Kind.TOPIC, Kind.BROADCAST])
    return Step({rng.choice(senders): 0.0}, Stop.END, away_s=1.0, backlog=backlog)
