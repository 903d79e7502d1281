"""Measures the speed of the simulator on one core, which limits how much the simulated tests can cover.

Run: ``python perf/simulator.py``.

- ``engine/N``: only the event loop, with N hosts that each send a heartbeat to up to ten others once per second.
- ``seeds/SUBJECT``: the simulated test named SUBJECT, including its fault injection and invariant checks.
"""

from __future__ import annotations

import cProfile
import gc
import pstats
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from harness.runner import Contender, Measured, Results, benchmark_parser, run_script

from zmesh.testing import Host, Process, World, draw_scenario, run_trial
from zmesh.testing.trials import SUBJECTS, resolve

NEIGHBOURS = 10
# This maps each number of hosts to the seconds to simulate, so that all cases have a similar number of events.
SIZES = {5: 4000.0, 1000: 20.0, 10_000: 4.0}
SEEDS = 40


class Beater(Process):
    """Sends a heartbeat to its neighbours once per second, and records the heartbeats that it receives."""

    def __init__(self, host: Host, neighbours: list[str]) -> None:
        super().__init__(host)
        self.neighbours = neighbours
        self.heard: dict[str, float] = {}
        self.beat_at = 0.0

    def start(self, now: float) -> None:
        self.beat_at = now + self.host.random("beat").random()

    def receive(self, now: float, sender: str, message: Any) -> None:
        self.heard[sender] = now

    def handle_timeout(self, now: float) -> None:
        for neighbour in self.neighbours:
            self.host.send(neighbour, now, 40)
        self.beat_at = now + 1.0

    def next_deadline(self) -> float | None:
        return self.beat_at


def measure_engine(hosts: int, simulated_s: float) -> Measured:
    """Measure the simulator's event loop with hosts that only exchange heartbeats."""
    world = World(1)
    names = [f"n{number}" for number in range(hosts)]
    for number, name in enumerate(names):
        others = [names[(number + i + 1) % hosts] for i in range(min(NEIGHBOURS, hosts - 1))]
        world.add(name, partial(Beater, neighbours=others)).start()
    gc.collect()
    started = time.process_time()
    world.run_for(simulated_s)
    cpu_s = time.process_time() - started
    return {
        "events_per_cpu_second": world.events / cpu_s,
        "cpu_s_per_simulated_minute": cpu_s / simulated_s * 60.0,
    }


def measure_seeds(subject: str, seeds: int) -> Measured:
    """Measure the speed of the simulated test that ``subject`` names, by running it with ``seeds`` random seeds."""
    subject_class = resolve(subject)
    scenarios = [draw_scenario(subject_class.settings, seed) for seed in range(seeds)]
    started = time.process_time()
    outcomes = [run_trial(scenario, subject_class) for scenario in scenarios]
    cpu_s = time.process_time() - started
    return {
        "seeds_per_cpu_second": seeds / cpu_s,
        "events_per_cpu_second": sum(outcome.statistics.events for outcome in outcomes) / cpu_s,
    }


def cases(scale: float) -> Iterator[tuple[str, Callable[[], Measured]]]:
    """Yield the name and the measuring function of each case."""
    for hosts, simulated_s in SIZES.items():
        yield f"engine/{hosts}", partial(measure_engine, hosts, simulated_s * scale)
    for subject in SUBJECTS:
        yield f"seeds/{subject}", partial(measure_seeds, subject, max(1, int(SEEDS * scale)))


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    parser.add_argument(
        "--profile",
        metavar="CASE",
        choices=[case for case, _ in cases(1.0)],
        help="profile this case, and measure nothing",
    )
    arguments = parser.parse_args(argv)
    if arguments.profile:
        with cProfile.Profile() as profile:
            dict(cases(arguments.scale))[arguments.profile]()
        pstats.Stats(profile).sort_stats("tottime").print_stats(20)
        return 0
    results = Results((), arguments)
    for case, measure in cases(arguments.scale):
        results.measure(case, [Contender("zmesh", "simulator", measure)])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
