"""Plans in which one busy worker is stopped and replaced, beside a server and at most one other program.

They use no stores, so a seed takes a fraction of a second. Durations are drawn on a logarithmic scale, from well below
the limits of a stop to well above them.
"""

from __future__ import annotations

import random
from dataclasses import replace

from tests.crashes.restarts.traffic.plan import (
    DURABLE,
    MACHINES,
    PUBLISHED,
    SERVER,
    STEPS,
    BackgroundTask,
    Cut,
    Kind,
    Load,
    Plan,
    Program,
    Replacement,
    Script,
    Scripts,
    Step,
    Stop,
    Worker,
)
from tests.subjects.topic_plans import log_uniform, rounded
from zmesh.testing import LAN, Conditions, Delay

WORKER = 2
BYSTANDER = 3
SERVER_MACHINE, WORKER_MACHINE, BYSTANDER_MACHINE, SPARE_MACHINE = MACHINES
KINDS = (Kind.COMMAND, Kind.READY, Kind.WORK, Kind.PINNED_WORK, Kind.REQUEST, Kind.TOPIC, Kind.QUEUE)
HANDLERS_S = (0.02, 30.0)
GRACE_PERIODS_S = (2.0, 20.0)
# An exit waits out an outage of 15 s, and a session survives one of 30 s.
CUTS_S = (2.0, 20.0)
BACKGROUND_INTERVALS_S = (0.001, 0.1)
# This bounds the CPU time of a seed whose exit waits long.
MAX_BACKGROUND_MESSAGES = 300
# Here, a background task can send faster than a round trip, so that something is always unacknowledged.
DISTANT = Conditions(delay=Delay.uniform(0.01, 0.012))


def draw_small_plan(seed: int, max_steps: int = STEPS) -> Plan:
    rng = random.Random(seed)
    programs = [Program(SERVER, SERVER_MACHINE, is_voter=True, partner=WORKER)]
    if rng.random() < 0.5:
        programs.append(Program(BYSTANDER, BYSTANDER_MACHINE, sends=rng.random() < 0.5, partner=WORKER))
    partner = programs[-1].number
    load = Load(
        tuple(rng.sample(KINDS, rng.randint(2, 4))),
        messages_per_s=rng.choice([3, 6, 12]),
        payload_bytes=rng.choice([16, 1000, 100_000]),
        handler_s=rng.choice([0, 0.02, 0.2]),
    )
    first = _draw_worker(rng, WORKER_MACHINE, partner)
    steps = []
    current = first
    for remaining in reversed(range(rng.choice([min(1, max_steps), min(1, max_steps), max_steps]))):
        machine = rng.choice([current.machine, WORKER_MACHINE, SPARE_MACHINE, SERVER_MACHINE])
        successor = _draw_worker(rng, machine, partner)
        cut = None
        if not remaining:
            # The last worker keeps up, so that the run ends with every message handled or lost.
            successor = replace(successor, worker=None, background=None)
            if rng.random() < 0.35:
                cut = _draw_cut(rng, current, has_bystander=partner == BYSTANDER)
        replacement = Replacement(successor, _draw_start(rng))
        steps.append(Step({current: rng.uniform(0, 2)}, rng.choice(list(Stop)), 0.0, cut, replacement=replacement))
        current = successor
    conditions = rng.choice([LAN, DISTANT])
    plan = Plan(seed, (*programs, first), load, tuple(steps), Stop.END, None, uses_stores=False, conditions=conditions)
    return replace(plan, scripts=_draw_scripts(rng)) if rng.random() < 0.4 else plan


def _draw_scripts(rng: random.Random) -> Scripts:
    kind = rng.choice(DURABLE)
    names = [None, None, *(f"{WORKER_MACHINE}/script-{number}" for number in range(rng.choice([1, 4])))]
    count = rng.randint(2, 6)
    # A receiver of work starts only once, because a reassignment may reorder its messages.
    has_receiver = [rng.random() < 0.4 for _ in range(count)]
    if kind is not Kind.DURABLE_COMMAND:
        has_receiver.sort()
    runs = [
        Script(rng.choice(names), rng.choice([1, 3, 10]), rng.random() < 0.25, rng.choice([0, 0, 1, 2]), is_running)
        for is_running in has_receiver
    ]
    receiving_machine = rng.choice([SERVER_MACHINE, SERVER_MACHINE, WORKER_MACHINE])
    return Scripts(kind, WORKER_MACHINE, receiving_machine, rng.choice([0.001, 0.05, 1.0]), tuple(runs))


def _draw_worker(rng: random.Random, machine: str, partner: int) -> Program:
    is_loop = rng.random() < 0.25
    worker = Worker(
        handler_s=log_uniform(rng, *HANDLERS_S),
        concurrency=None if is_loop else rng.choice([None, 1, 1, 4]),
        is_loop=is_loop,
        sends_results=rng.random() < 0.5,
    )
    grace_period_s = log_uniform(rng, *GRACE_PERIODS_S)
    background = None
    if rng.random() < 0.4:
        shortest_s = min(worker.handler_s, grace_period_s) / MAX_BACKGROUND_MESSAGES
        interval_s = rounded(max(shortest_s, log_uniform(rng, *BACKGROUND_INTERVALS_S)))
        background = BackgroundTask(rng.choice([Kind.COMMAND, Kind.WORK, *PUBLISHED]), interval_s)
    return Program(
        WORKER,
        machine,
        sends=rng.random() < 0.6,
        partner=partner,
        worker=worker,
        background=background,
        grace_period_s=grace_period_s,
    )


def _draw_start(rng: random.Random) -> float:
    """A replacement starts before the stop, during a typical exit, or long after it."""
    return rng.choice([-log_uniform(rng, 0.2, 4.0), log_uniform(rng, 0.01, 3.0), log_uniform(rng, 1.0, 12.0)])


def _draw_cut(rng: random.Random, worker: Program, *, has_bystander: bool) -> Cut:
    machine = worker.machine
    if has_bystander and rng.random() < 0.7:
        machine = BYSTANDER_MACHINE
    return Cut(machine, rng.uniform(0, 1.5), log_uniform(rng, *CUTS_S))
