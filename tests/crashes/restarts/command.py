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
from tests.crashes.restarts.trial import MACHINES, Plan


def run(options: argparse.Namespace) -> int:
    max_machines = len(MACHINES) if options.simulated or os.geteuid() == 0 else 1
    if (options.machines or 1) > max_machines:
        raise SystemExit("several real machines need root: use --machines 1, or --simulated")
    without = tuple(options.without)
    has_failed = False
    for seed in range(options.seed, options.seed + options.seeds):
        machines = options.machines or (seed - 1) % max_machines + 1
        plan = Plan(seed, machines, options.steps, options.kills, options.named, without, options.together)
        violations = _run_plan(plan, options)
        summary = ", ".join(f"{each.feature} {each.kind}" for each in violations)
        show({f"seed {seed}, machines: {machines}": summary or "no violation"})
        has_failed |= bool(violations)
    return int(has_failed)


def _run_plan(plan: Plan, options: argparse.Namespace) -> list[Violation]:
    if options.simulated:
        return run_simulated(plan)
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(options.keep or temporary, str(plan.seed)).absolute()
        directory.mkdir(parents=True)
        return asyncio.run(run_real(plan, directory))
