"""Runs the seeds that the command line selects, and prints their violations."""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
from pathlib import Path

from tests.crashes.nodes import show
from tests.crashes.restarts.model import Violation
from tests.crashes.restarts.real_driver import run_real
from tests.crashes.restarts.simulated_driver import run_simulated
from tests.crashes.restarts.traffic import plan as traffic_plan
from tests.crashes.restarts.traffic.small_plan import draw_small_plan
from tests.crashes.restarts.traffic.trial import run_traffic
from tests.crashes.restarts.trial import MACHINES, STEPS, Plan


def run(options: argparse.Namespace) -> int:
    run_seed = _run_traffic_seed if options.traffic else _run_data_seed
    has_failed = False
    for seed in range(options.seed, options.seed + options.seeds):
        machines, violations = run_seed(seed, options)
        summary = ", ".join(f"{each.feature} {each.kind}" for each in violations)
        show({f"seed {seed}, machines: {machines}": summary or "no violation"})
        has_failed |= bool(violations)
    return int(has_failed)


def _run_traffic_seed(seed: int, options: argparse.Namespace) -> tuple[int, list[Violation]]:
    """Return the number of machines, and the violations."""
    if not options.simulated:
        raise SystemExit("--traffic runs only in the simulator: add --simulated")
    if options.kills or options.named or options.together or options.without:
        raise SystemExit("--kills, --named, --together and --without do not apply to --traffic")
    if options.small and options.machines:
        raise SystemExit("--small draws its own machines, so --machines does not apply")
    steps = traffic_plan.STEPS if options.steps is None else options.steps
    plan = draw_small_plan(seed, steps) if options.small else traffic_plan.draw_plan(seed, options.machines, steps)
    violations = run_traffic(plan)
    if violations:
        print(f"again: {_command_for(seed, options)}")
    return len(plan.machines), violations


def _command_for(seed: int, options: argparse.Namespace) -> str:
    words = [f"python -m tests.crashes restarts --simulated --traffic --seed {seed}"]
    if options.small:
        words.append("--small")
    if options.machines is not None:
        words.append(f"--machines {options.machines}")
    if options.steps is not None:
        words.append(f"--steps {options.steps}")
    return " ".join(words)


def _run_data_seed(seed: int, options: argparse.Namespace) -> tuple[int, list[Violation]]:
    """Return the number of machines, and the violations."""
    if options.small:
        raise SystemExit("--small applies only to --traffic")
    max_machines = len(MACHINES) if options.simulated or os.geteuid() == 0 else 1
    if (options.machines or 1) > max_machines:
        raise SystemExit("several real machines need root: use --machines 1, or --simulated")
    machines = options.machines or (seed - 1) % max_machines + 1
    steps = STEPS if options.steps is None else options.steps
    plan = Plan(seed, machines, steps, options.kills, options.named, tuple(options.without), options.together)
    return machines, _run_plan(plan, options)


def _run_plan(plan: Plan, options: argparse.Namespace) -> list[Violation]:
    if options.simulated:
        return run_simulated(plan)
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(options.keep or temporary, str(plan.seed)).absolute()
        directory.mkdir(parents=True)
        return asyncio.run(run_real(plan, directory))
