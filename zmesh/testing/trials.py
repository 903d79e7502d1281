"""Runs many simulated trials, and helps to investigate those that fail.

A *trial* runs one scenario against a *subject*, the system under test (see ``scenario.py``). ``soak`` runs the trials
of many seeds on all cores. ``replay`` repeats seeds in separate processes, to check that they are deterministic.
``shrink`` reduces a failing scenario to a smaller one that fails in the same way.

A trial's *digest* is a hash of its whole run. A failure's *signature* is its text without times, numbers and names, so
that two runs with the same bug compare equal. A scenario has one *host* for each node, and injects faults during its
first ``fault_s`` seconds. The parameter ``jobs`` is a number of processes, as in ``make --jobs``.
"""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import os
import platform
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Generator, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from itertools import islice
from multiprocessing import resource_tracker
from pathlib import Path
from types import FrameType
from typing import Final, Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.public import exported_from
from zmesh.base.system import HAS_POSIX_SIGNALS, open_private
from zmesh.base.text_files import read_text
from zmesh.base.version import __version__
from zmesh.errors import UsageError
from zmesh.testing.conditions import require
from zmesh.testing.scenario import (
    KINDS,
    PLAIN_DELAY_S,
    Fault,
    Outcome,
    Scenario,
    Subject,
    draw_scenario,
    from_json,
    names_of,
    run_trial,
    to_json,
)


@exported_from("zmesh.testing")
def assert_holds(subject_class: type[Subject], seed: int | Scenario) -> Outcome:
    """Run one trial of a subject, and raise ``AssertionError`` with a report if it fails.

    ``seed`` is the seed from which the scenario is drawn, or a complete ``Scenario``.
    """
    scenario = seed if isinstance(seed, Scenario) else draw_scenario(subject_class.settings, seed)
    outcome = run_trial(scenario, subject_class)
    if outcome.is_failure:
        raise AssertionError(describe(outcome, name_of(subject_class), scenario=not isinstance(seed, int)))
    return outcome


# -- subjects by name --------------------------------------------------------------------------------------------------

# zmesh's own subjects are part of its tests: they exist in a checkout, not in an installed package.
SUBJECTS: Final = {
    "membership": "tests.subjects.membership:MembershipSubject",
    "membership-machines": "tests.subjects.membership:MachinesMembershipSubject",
    "membership-resizing": "tests.subjects.membership:ResizingMembershipSubject",
    "membership-wide": "tests.subjects.membership:WideMembershipSubject",
    "reachability": "tests.subjects.reachability:ReachabilitySubject",
    "reachability-wide": "tests.subjects.reachability:WideReachabilitySubject",
    "delivery": "tests.subjects.delivery:DeliverySubject",
    "slow-links": "tests.subjects.slow_links:SlowLinksSubject",
    "broadcast": "tests.subjects.broadcast:BroadcastSubject",
    "broadcast-patterns": "tests.subjects.broadcast:PatternSubject",
    "subscriptions": "tests.subjects.subscriptions:SubscriptionsSubject",
    "topics": "tests.subjects.topics:TopicsSubject",
    "mailboxes": "tests.subjects.mailboxes:MailboxesSubject",
    "durable": "tests.subjects.durable:DurableSubject",
    "work-queue": "tests.subjects.work_queue:WorkQueueSubject",
    "plumtree": "tests.subjects.plumtree:PlumtreeSubject",
    "replication": "tests.subjects.replication:ReplicationSubject",
    "raft": "tests.subjects.raft:RaftSubject",
    "raft-rests": "tests.subjects.raft:RestingRaftSubject",
    "strong": "tests.subjects.strong:StrongSubject",
    "strong-machines": "tests.subjects.strong:MachinesStrongSubject",
    "strong-rests": "tests.subjects.strong:RestingStrongSubject",
    "state": "tests.subjects.shared_state:StateSubject",
    "state-wide": "tests.subjects.shared_state:WideStateSubject",
    "work": "tests.subjects.work:WorkSubject",
    "keyed": "tests.subjects.work:KeyedSubject",
    "jobs": "tests.subjects.jobs:JobsSubject",
    "scheduling": "tests.subjects.scheduling:SchedulingSubject",
    "guards": "tests.subjects.guards:GuardsSubject",
    "mesh": "tests.subjects.mesh:MeshSubject",
    "mesh-small": "tests.subjects.mesh:SmallMeshSubject",
}


def resolve(name: str) -> type[Subject]:
    """The subject of that name, or at ``module:Class``. Raises ``UsageError``."""
    module_name, _, class_name = SUBJECTS.get(name, name).partition(":")
    if not class_name:
        raise UsageError(
            f"unknown test subject {name}: give module:Class, or one of zmesh's own: {', '.join(SUBJECTS)}"
        )
    try:
        found = getattr(importlib.import_module(module_name), class_name)
    except (ImportError, AttributeError) as error:
        is_module_missing = isinstance(error, ModuleNotFoundError) and module_name.startswith(str(error.name))
        if name in SUBJECTS and is_module_missing:
            raise UsageError(
                f"the subject {name} is not installed: it is in tests/subjects of zmesh's repository, "
                "so run this command in a checkout of it"
            ) from None
        raise UsageError(f"cannot load the subject {name}: {error}") from error
    if not (isinstance(found, type) and issubclass(found, Subject)):
        raise UsageError(f"{name} is not a test subject: it must be a subclass of zmesh.testing.Subject")
    return found


def name_of(subject_class: type[Subject]) -> str:
    """The name by which ``resolve`` finds the subject."""
    path = f"{subject_class.__module__}:{subject_class.__qualname__}"
    return next((name for name, known in SUBJECTS.items() if known == path), path)


# -- a soak: many seeds on all cores -----------------------------------------------------------------------------------

# A process gets this many seeds at once. More would cost less to hand over, and fewer would show progress sooner.
CHUNK: Final = 4
# This many chunks are queued for each process.
QUEUED: Final = 4
# An interrupt is noticed within this time.
POLL_S: Final = 0.2


class TrialRow(Struct, frozen=True):
    """One trial of a soak."""

    seed: int
    digest: str
    events: int
    simulated_s: float
    cpu_s: float
    settled_s: float  # The system converged this long after the end of all faults.
    failure: str = ""
    signature: str = ""


class SoakReport(Struct, frozen=True):
    """The results of a soak of one subject."""

    subject: str
    # The code under test is identified by a commit of its repository, or by the version of zmesh.
    revision: str
    python: str
    first_seed: int
    seeds: int
    # Fewer trials than seeds have run if the soak was interrupted.
    trials: int
    is_interrupted: bool
    events: int
    simulated_s: float
    cpu_s: float
    wall_s: float
    slowest_settled_s: float
    failures: tuple[TrialRow, ...]

    @property
    def seeds_per_cpu_s(self) -> float:
        """The speed on one core."""
        return self.trials / self.cpu_s if self.cpu_s else 0.0

    @property
    def events_per_cpu_s(self) -> float:
        """The speed of the event loop, including the code under test."""
        return self.events / self.cpu_s if self.cpu_s else 0.0


def soak(subject: str, seeds: range, jobs: int, on_progress: Callable[[TrialRow], None]) -> SoakReport:
    """Run a trial for every seed in ``jobs`` processes, and call ``on_progress`` with each result.

    After Ctrl-C, the report covers the trials that have finished.
    """
    started = time.monotonic()
    rows: list[TrialRow] = []
    with _Interrupts() as interrupts:
        for row in _run_trials(subject, seeds, jobs, interrupts):
            rows.append(row)
            on_progress(row)
    return _sum_up(subject, seeds, rows, interrupts.was_interrupted, time.monotonic() - started)


def run_seed(subject: str, seed: int) -> TrialRow:
    """One trial, in this process."""
    subject_class = resolve(subject)
    scenario = draw_scenario(subject_class.settings, seed)
    started = time.process_time()
    outcome = run_trial(scenario, subject_class)
    return TrialRow(
        seed=seed,
        digest=outcome.digest,
        events=outcome.statistics.events,
        simulated_s=outcome.ended_at,
        cpu_s=time.process_time() - started,
        settled_s=outcome.settled_s,
        failure=outcome.failure,
        signature=outcome.signature,
    )


def hide_warnings() -> None:
    """Keep the warnings about injected faults off stderr. Handlers that the program has set up still get them."""
    logging.getLogger("zmesh").addHandler(logging.NullHandler())


def _run_chunk(subject: str, seeds: range) -> list[TrialRow]:
    return [run_seed(subject, seed) for seed in seeds]


def _run_trials(subject: str, seeds: range, jobs: int, interrupts: _Interrupts) -> Iterator[TrialRow]:
    """Yield the result of each trial as it finishes, until all seeds have run or the user interrupts."""
    rows = (
        _run_trials_in_pool(subject, seeds, jobs, interrupts)
        if jobs > 1
        else (run_seed(subject, seed) for seed in seeds)
    )
    with closing(rows):
        for row in rows:
            yield row
            if interrupts.was_interrupted:
                return


def _run_trials_in_pool(subject: str, seeds: range, jobs: int, interrupts: _Interrupts) -> Generator[TrialRow]:
    chunks = iter([seeds[start : start + CHUNK] for start in range(0, len(seeds), CHUNK)])
    # Processes are spawned, because a forked child inherits its parent's locks, and may hang on them.
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), hide_warnings) as pool:
        waiting: list[Future[list[TrialRow]]] = []
        try:
            while not interrupts.was_interrupted:
                for chunk in islice(chunks, jobs * QUEUED - len(waiting)):
                    # Submitting work may start a process, which must not get interrupts.
                    with interrupts.held_back():
                        waiting.append(pool.submit(_run_chunk, subject, chunk))
                if not waiting:
                    return
                done, _ = wait(waiting, POLL_S, return_when=FIRST_COMPLETED)
                for future in [future for future in waiting if future in done]:
                    waiting.remove(future)
                    yield from future.result()
        finally:
            pool.shutdown(cancel_futures=True)


def _sum_up(subject: str, seeds: range, rows: list[TrialRow], is_interrupted: bool, wall_s: float) -> SoakReport:
    failures = sorted((row for row in rows if row.failure), key=lambda row: row.seed)
    return SoakReport(
        subject=subject,
        revision=revision_of_subject(subject),
        python=python(),
        first_seed=seeds.start,
        seeds=len(seeds),
        trials=len(rows),
        is_interrupted=is_interrupted,
        events=sum(row.events for row in rows),
        simulated_s=sum(row.simulated_s for row in rows),
        cpu_s=sum(row.cpu_s for row in rows),
        wall_s=wall_s,
        slowest_settled_s=max((row.settled_s for row in rows), default=0.0),
        failures=tuple(failures),
    )


class _Interrupts:
    """Records Ctrl-C instead of raising: an exception while a pool holds its locks would leave them locked for ever."""

    def __init__(self) -> None:
        self.was_interrupted = False

    def __enter__(self) -> Self:
        self._before = signal.signal(signal.SIGINT, self._handle)
        return self

    def __exit__(self, *exc_info: object) -> None:
        signal.signal(signal.SIGINT, self._before)

    @contextmanager
    def held_back(self) -> Iterator[None]:
        """Delay interrupts. Processes started in this block never get them.

        A blocked signal stays blocked after exec.
        """
        if not HAS_POSIX_SIGNALS:
            yield
            return
        # Starting the resource tracker unblocks interrupts, so that must happen first.
        resource_tracker.ensure_running()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])

    def _handle(self, number: int, frame: FrameType | None) -> None:
        # A second Ctrl-C ends the run at once.
        if self.was_interrupted:
            raise KeyboardInterrupt
        self.was_interrupted = True


# -- replay: proof that a seed decides everything ----------------------------------------------------------------------

# Each replay is a process with its own ``PYTHONHASHSEED``, and so with other orders of sets. The full traces are
# compared: the time and number of every event, the text of every message, every observation.


REPLAY_TIMEOUT_S: Final = 3600


class Difference(Struct, frozen=True):
    """A replay whose trace differs from that of the first run."""

    seed: int
    hash_seed: int
    first: str
    again: str


def digests(subject: str, seeds: range) -> Iterator[str]:
    """The fingerprint of each seed's full trace, the text of messages included."""
    subject_class = resolve(subject)
    for seed in seeds:
        yield run_trial(draw_scenario(subject_class.settings, seed), subject_class, full_trace=True).digest


def replay(subject: str, seeds: range, replays: int, jobs: int, on_progress: Callable[[], None]) -> list[Difference]:
    """Run the seeds ``replays`` times, each time in another process, and return where one differs from the first."""
    with ThreadPoolExecutor(jobs) as pool:
        runs = pool.map(lambda hash_seed: _digests_from_subprocess(subject, seeds, hash_seed), range(1, replays + 1))
        first = next(runs)
        on_progress()
        found = []
        for hash_seed, again in enumerate(runs, start=2):
            on_progress()
            pairs = zip(seeds, first, again, strict=True)
            found += [Difference(seed, hash_seed, one, other) for seed, one, other in pairs if one != other]
    return found


def _digests_from_subprocess(subject: str, seeds: range, hash_seed: int) -> list[str]:
    command = [sys.executable, "-m", "zmesh.testing", "digests", subject]
    command += ["--first", str(seeds.start), "--seeds", str(len(seeds))]
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=REPLAY_TIMEOUT_S, check=False
    )
    if done.returncode:
        raise UsageError(f"a replay failed: {done.stderr.strip()[-500:]}")
    return done.stdout.split()


# -- shrinking a scenario that fails -----------------------------------------------------------------------------------

# Each step proposes a simpler scenario (fewer faults, fewer nodes, less time, a kinder network) and keeps it if the
# trial still fails with the same signature. Faults are dropped as in delta debugging (Zeller and Hildebrandt, 2002):
# large parts first, then single faults. It ends when no step helps, so each fault that is left is needed.


# A trial takes a fraction of a second, and most scenarios are shrunk in fewer than 500 trials.
MAX_TRIALS: Final = 1000
# A shortened scenario lasts this long beyond the failure, since the next simplification may delay that a little.
SLACK_S: Final = 2.0


@exported_from("zmesh.testing")
class Shrunk(Struct, frozen=True):
    """The outcome of the smallest failing scenario found, and how many trials that took."""

    outcome: Outcome
    """The outcome of the smallest scenario that still fails."""
    trials: int
    """The number of scenarios that were tried."""


@exported_from("zmesh.testing")
def shrink(outcome: Outcome, run: Callable[[Scenario], Outcome], *, max_trials: int = MAX_TRIALS) -> Shrunk:
    """Reduce the scenario of a failed ``outcome`` to a smaller one that fails in the same way.

    ``run`` runs a candidate scenario, usually with ``run_trial``. It is called at most ``max_trials`` times.
    """
    require(outcome.is_failure, "cannot shrink a scenario that did not fail")
    search = _Search(outcome, run, max_trials)
    while search.improve():
        pass
    return Shrunk(search.best, search.trials)


class _Search:
    """A greedy search for a smaller failing scenario. ``best`` is the outcome of the smallest one so far."""

    def __init__(self, outcome: Outcome, run: Callable[[Scenario], Outcome], max_trials: int) -> None:
        self.best = outcome
        self.trials = 0
        self._run = run
        self._max_trials = max_trials
        self._signature = outcome.signature

    def improve(self) -> bool:
        """Try all steps once. Returns whether any helped."""
        before = self.best.scenario
        self._drop_faults()
        for step in (_end_earlier, _fewer_nodes, _fewer_hosts, _better_conditions, _shorter_faults, _earlier_faults):
            # Repeat each step until none of its proposals is accepted.
            has_improved = True
            while has_improved:
                has_improved = any(self._try_candidate(candidate) for candidate in step(self.best))
        return self.best.scenario != before

    def _try_candidate(self, candidate: Scenario) -> bool:
        """Run a candidate, and make it the best one if it fails in the same way. Returns whether it did."""
        if self.trials >= self._max_trials or candidate == self.best.scenario:
            return False
        self.trials += 1
        outcome = self._run(candidate)
        if outcome.signature != self._signature:
            return False
        self.best = outcome
        return True

    def _drop_faults(self) -> None:
        """Try to remove all faults, then each half of them, and so on down to single faults."""
        size = len(self.best.scenario.faults)
        while size:
            start = 0
            while start < len(self.best.scenario.faults):
                faults = self.best.scenario.faults
                if not self._try_candidate(replace(self.best.scenario, faults=faults[:start] + faults[start + size :])):
                    start += size
            size //= 2


def _end_earlier(outcome: Outcome) -> Iterator[Scenario]:
    """Propose shorter scenarios, which end just after the failure, just after the last fault, or halfway."""
    scenario = outcome.scenario
    last = max((fault.at for fault in scenario.faults), default=0.0)
    for end in (outcome.ended_at + SLACK_S, last + SLACK_S, scenario.fault_s / 2):
        if end < scenario.fault_s * 0.9:
            kept = tuple(fault for fault in scenario.faults if fault.at < end)
            yield replace(scenario, fault_s=round(end, 3), faults=kept)


def _fewer_nodes(outcome: Outcome) -> Iterator[Scenario]:
    """Propose scenarios without the last host."""
    scenario = outcome.scenario
    if scenario.nodes <= 1:
        return
    remaining = names_of(scenario.nodes - 1)
    yield replace(scenario, nodes=len(remaining), faults=_restricted_to(scenario.faults, remaining))
    # The failure may need the faults of the last host, so each other host gets them in turn.
    if scenario.nodes > 2:
        last = names_of(scenario.nodes)[-1]
        for name in remaining:
            renamed = []
            for fault in scenario.faults:
                hosts = tuple(name if host == last else host for host in fault.hosts)
                renamed.append(replace(fault, hosts=hosts))
            yield replace(scenario, nodes=len(remaining), faults=_restricted_to(tuple(renamed), remaining))


def _fewer_hosts(outcome: Outcome) -> Iterator[Scenario]:
    """Propose scenarios in which one fault affects one host fewer.

    A fault that needs two hosts then raises an exception. That failure has another signature, so the proposal is
    rejected.
    """
    faults = outcome.scenario.faults
    for index, fault in enumerate(faults):
        if len(fault.hosts) <= 1:
            continue
        for host in fault.hosts:
            fewer = replace(fault, hosts=tuple(other for other in fault.hosts if other != host))
            yield replace(outcome.scenario, faults=(*faults[:index], fewer, *faults[index + 1 :]))


def _restricted_to(faults: tuple[Fault, ...], names: list[str]) -> tuple[Fault, ...]:
    """Restrict the faults to the hosts in ``names``, and drop each fault that loses all its hosts."""
    kept = []
    for fault in faults:
        hosts = tuple(dict.fromkeys(host for host in fault.hosts if host in names))
        if hosts or not fault.hosts:
            kept.append(replace(fault, hosts=hosts))
    return tuple(kept)


def _better_conditions(outcome: Outcome) -> Iterator[Scenario]:
    """Remove one imperfection of the network or the clocks at a time."""
    scenario = outcome.scenario
    yield replace(scenario, loss=0.0)
    yield replace(scenario, duplicate=0.0)
    yield replace(scenario, reorder=0.0)
    yield replace(scenario, skew_s=0.0)
    yield replace(scenario, drift=0.0)
    yield replace(scenario, delay_s=PLAIN_DELAY_S)


def _shorter_faults(outcome: Outcome) -> Iterator[Scenario]:
    faults = outcome.scenario.faults
    for index, fault in enumerate(faults):
        if fault.for_s > 0.1:
            shorter = replace(fault, for_s=round(fault.for_s / 2, 3))
            yield replace(outcome.scenario, faults=(*faults[:index], shorter, *faults[index + 1 :]))


def _earlier_faults(outcome: Outcome) -> Iterator[Scenario]:
    """Halve the quiet time before each fault."""
    faults = outcome.scenario.faults
    previous = 0.0
    for index, fault in enumerate(faults):
        gain = round((fault.at - previous) / 2, 3)
        if gain >= 0.5:
            moved = tuple(replace(later, at=round(later.at - gain, 3)) for later in faults[index:])
            yield replace(outcome.scenario, faults=(*faults[:index], *moved))
        previous = fault.at


# -- scenarios from files ----------------------------------------------------------------------------------------------

# Users may edit the file that ``--save`` wrote, so it is validated before it is run.


FRACTION_FIELDS: Final = ("loss", "duplicate", "reorder")
NON_NEGATIVE_FIELDS: Final = ("fault_s", "settle_s", "skew_s", "drift")
# These kinds of faults need no host.
HOSTLESS_KINDS: Final = frozenset(
    ("upgrade", "cut_out", "cut_in", "partition", "flap", "clog", "loss", "duplicate", "reorder", "throttle", "delay")
)


def read_scenario(path: Path, subject_class: type[Subject]) -> Scenario:
    """The scenario in the file. Raises ``UsageError`` with what is wrong in it."""
    try:
        scenario = from_json(read_text(path))
    except OSError as error:
        raise UsageError(f"cannot read the scenario {path}: {error.strerror}") from error
    except msgspec.ValidationError as error:
        raise UsageError(f"{path} is not a scenario: {error} (create one with --save)") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"{path} is not JSON: {error}") from error
    problem = next(_errors(scenario, subject_class), None)
    if problem is not None:
        raise UsageError(f"{path}: {problem}")
    return scenario


def _errors(scenario: Scenario, subject_class: type[Subject]) -> Iterator[str]:
    subject = subject_class.settings.subject
    if scenario.subject != subject:
        yield f"the scenario is for the subject {scenario.subject!r}, not {subject!r}"
    if scenario.nodes < 1:
        yield f"nodes={scenario.nodes} must be at least 1"
    for name in FRACTION_FIELDS:
        if not 0.0 <= getattr(scenario, name) <= 1.0:
            yield f"{name}={getattr(scenario, name)} must be a fraction from 0 to 1"
    for name in NON_NEGATIVE_FIELDS:
        if getattr(scenario, name) < 0.0:
            yield f"{name}={getattr(scenario, name)} must not be negative"
    minimum_s, mean_s = scenario.delay_s
    if not 0.0 <= minimum_s <= mean_s:
        yield f"delay_s={list(scenario.delay_s)} must be [minimum, mean], with 0 <= minimum <= mean"
    for number, fault in enumerate(scenario.faults):
        for what in _errors_of(fault, subject_class.kinds, names_of(scenario.nodes)):
            yield f"fault {number}: {what}"


def _errors_of(fault: Fault, own_kinds: Collection[str], names: list[str]) -> Iterator[str]:
    kinds = {*KINDS, *own_kinds}
    if fault.kind not in kinds:
        yield f"unknown fault kind {fault.kind!r}; known: {', '.join(sorted(kinds))}"
    if fault.at < 0.0 or fault.for_s < 0.0:
        yield f"at={fault.at} and for_s={fault.for_s} must not be negative"
    for name in fault.hosts:
        if name not in names:
            yield f"there is no host {name!r}; its hosts: {', '.join(names)}"
    if fault.kind == "disconnect" and len(fault.hosts) != 2:
        yield "the fault 'disconnect' needs two hosts"
    if fault.kind in own_kinds:
        return
    if fault.kind in KINDS and fault.kind not in HOSTLESS_KINDS and not fault.hosts:
        yield f"the fault {fault.kind!r} needs a host"
    if fault.kind in ("old_disk", "clock_back") and fault.amount < 0.0:
        yield (
            f"amount={fault.amount} is the number of seconds by which {fault.kind} goes back, and must not be negative"
        )


# -- reports -----------------------------------------------------------------------------------------------------------

SHOWN_FAILURES: Final = 20


def describe(outcome: Outcome, subject: str, *, scenario: bool = False) -> str:
    """A failure as text: what, where, and the command that shows it again. ``scenario=True`` adds its JSON."""
    seed = outcome.scenario.seed
    lines = [
        f"{subject}: {outcome.failure}",
        f"  seed {seed}, {revision_of_subject(subject)}, {python()}, trace {outcome.digest}",
        f"  again:  {replay_command(subject, seed)}",
        f"  smaller: {replay_command(subject, seed)} --shrink",
    ]
    lines += [f"  {line}" for line in outcome.place.splitlines()]
    if scenario:
        lines += ["  scenario:", *(f"  {line}" for line in to_json(outcome.scenario).splitlines())]
    return "\n".join(lines)


def soak_text(report: SoakReport) -> str:
    """The report of a soak as text."""
    done = f"{report.trials} of {report.seeds} seeds from {report.first_seed}, {len(report.failures)} failed"
    if report.is_interrupted:
        done = f"interrupted after {done}"
    simulated = f"{report.simulated_s / 3600:.1f} simulated hours, {report.events:,} events"
    speed = f"{report.seeds_per_cpu_s:.1f} seeds and {report.events_per_cpu_s:,.0f} events per CPU-second"
    lines = [
        f"{report.subject}: {done}; {report.revision}, {report.python}",
        f"  {simulated}, {report.cpu_s:.1f} s CPU time, {report.wall_s:.1f} s wall time",
        f"  {speed}; slowest to converge: {report.slowest_settled_s:.2f} s",
    ]
    for row in report.failures[:SHOWN_FAILURES]:
        lines += [f"  FAILED seed {row.seed}: {row.failure}", f"    again:  {replay_command(report.subject, row.seed)}"]
    if len(report.failures) > SHOWN_FAILURES:
        lines.append(f"  ... and {len(report.failures) - SHOWN_FAILURES} more, in the JSON report")
    return "\n".join(lines)


def write_soak(reports: list[SoakReport], directory: Path) -> None:
    """Write ``soak.json`` and ``soak.txt`` into a directory, which is made if need be."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(directory / "soak.json", "wb", opener=open_private) as json_file:
        json_file.write(msgspec.json.format(msgspec.json.encode(reports), indent=2) + b"\n")
    with open(directory / "soak.txt", "w", encoding="utf-8", opener=open_private) as text_file:
        text_file.write("\n".join(soak_text(report) for report in reports) + "\n")


def replay_command(subject: str, seed: int) -> str:
    """The command that runs this seed again."""
    return f"python -m zmesh.testing run {shlex.quote(subject)} --seed {seed}"


def python() -> str:
    """The version of Python. Traces are equal only on the same one."""
    return f"{platform.python_implementation()} {platform.python_version()}"


GIT_TIMEOUT_S: Final = 10
PACKAGE_DIRECTORY: Final = Path(__file__).parents[1]


def revision_of_subject(subject: str) -> str:
    """``revision_of`` the subject's module, which has been imported."""
    module_name, _, _ = SUBJECTS.get(subject, subject).partition(":")
    module = sys.modules.get(module_name)
    return revision_of(getattr(module, "__file__", None))


def revision_of(source: str | Path | None) -> str:
    """Describe the version of the code in the file ``source``.

    The result is like ``commit 4f3f266a8c50 of REPOSITORY, zmesh VERSION`` if git tracks the file, and like
    ``zmesh VERSION`` otherwise.

    A + after the commit means that files of the repository have changed since.
    """
    version = f"zmesh {__version__}"
    if source is None:
        return version
    file = Path(source).resolve()
    try:
        # An installed package may lie inside an unrelated repository, which does not track it.
        if not _git(file.parent, "ls-files", "--", file.name):
            return version
        root = _git(file.parent, "rev-parse", "--show-toplevel")
        commit = _git(file.parent, "rev-parse", "--short=12", "HEAD")
        is_changed = bool(_git(Path(root), "status", "--porcelain", "--untracked-files=no"))
    except OSError, subprocess.SubprocessError:
        return version
    name = "zmesh" if PACKAGE_DIRECTORY in file.parents else Path(root).name
    mark = "+" if is_changed else ""
    return f"commit {commit}{mark} of {name}, {version}"


def _git(directory: Path, *arguments: str) -> str:
    command = ["git", "-C", str(directory), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=GIT_TIMEOUT_S).stdout.strip()
