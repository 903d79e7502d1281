"""A scenario is one simulated run as plain data: its network, its clocks and its faults, drawn from a seed.

A ``Subject`` is the system under test, and its ``Settings`` list the faults that it must tolerate. ``run_trial`` runs
one scenario in two phases. First the faults occur, while checkers watch for safety violations. Then all faults are
healed, and the subject must converge within a time limit.

Scenarios are generated as in swarm testing (Groce et al., 2012). The seed first selects a subset of the kinds of
faults, then their rate, and then the individual faults. Some bugs appear only when a certain kind of fault is absent,
so using every kind in every run would hide them.
"""

from __future__ import annotations

import random
import re
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Final

import msgspec
from msgspec import Struct

from zmesh.base.process.memory import rare_collections
from zmesh.base.public import exported_from
from zmesh.testing.conditions import EVERYONE, Conditions, Delay, Rule, between, stream
from zmesh.testing.world import Host, LivenessFailure, SimulationFailure, World, WorldStatistics

End = Callable[[], None]
"""Ends a fault that is in progress."""
Begin = Callable[[World, "Fault"], End | None]
"""Starts a custom fault: ``begin(world, fault)`` returns a function that ends the fault, or None."""
# The default minimum and mean of a message's delay.
PLAIN_DELAY_S: Final = (0.0002, 0.002)


@exported_from("zmesh.testing")
class Fault(Struct, frozen=True):
    """One fault in a scenario, such as a crash or a partition. ``for_s`` is 0 for an instantaneous fault."""

    kind: str
    """The kind of fault. docs/reference/testing.md lists the kinds."""
    at: float
    """When the fault begins, in seconds from the start."""
    for_s: float
    """How long the fault lasts."""
    hosts: tuple[str, ...]
    """The hosts that the fault affects."""
    amount: float = 0.0
    """The fault's severity, as seconds, a fraction or bytes, depending on its kind."""


@exported_from("zmesh.testing")
class Scenario(Struct, frozen=True):
    """One run: its network, its clocks and its faults. The seed also decides everything random in it."""

    subject: str
    """The name of the system under test."""
    seed: int
    """The random seed from which the scenario was generated."""
    nodes: int
    """The number of nodes."""
    fault_s: float
    """The duration of the safety phase, in which faults occur."""
    settle_s: float
    """The time within which the system must converge after all faults have ended."""
    delay_s: tuple[float, float] = PLAIN_DELAY_S
    """The minimum and the mean delay of a message."""
    loss: float = 0.0
    """The fraction of messages that are lost."""
    duplicate: float = 0.0
    """The fraction of messages that arrive twice."""
    reorder: float = 0.0
    """The fraction of messages that may arrive out of order."""
    skew_s: float = 0.0
    """The largest error of a wall clock."""
    drift: float = 0.0
    """The largest fraction by which a clock runs fast or slow."""
    faults: tuple[Fault, ...] = ()
    """What goes wrong, and when."""

    @property
    def conditions(self) -> Conditions:
        """The conditions of every link."""
        minimum_s, mean_s = self.delay_s
        delay = Delay.exponential(minimum_s, mean_s)
        return Conditions(delay, self.loss, self.duplicate, self.reorder, reorder_s=10 * mean_s)


@exported_from("zmesh.testing")
class Draw(Struct, frozen=True):
    """A template from which random faults of one kind are drawn.

    For example, ``Draw("pause", for_s=(1.0, 5.0))`` pauses one random host for 1 to 5 seconds at a time. ``befalls`` is
    the number of affected hosts. It has two special values: 0 picks a random number of hosts, and -1 stands for all.
    """

    kind: str
    """The kind of fault. docs/reference/testing.md lists the kinds."""
    befalls: int = 1
    """The number of hosts that the fault affects."""
    for_s: tuple[float, float] = (0.0, 0.0)
    """The minimum and maximum duration of the fault."""
    amount: tuple[float, float] = (0.0, 0.0)
    """The minimum and maximum of ``Fault.amount``."""


LASTING_FAULTS: Final = (
    Draw("long_pause", for_s=(45.0, 150.0)),
    Draw("empty_disk", for_s=(0.1, 5.0)),
    Draw("old_disk", for_s=(0.1, 5.0), amount=(4.0, 12.0)),
    Draw("clock_back", for_s=(0.1, 5.0), amount=(10.0, 86_400.0)),
    Draw("disk_full", for_s=(1.0, 20.0), amount=(0.0, 2000.0)),
)
"""Faults that outlast a node's timeouts, or that roll back its data. Add them to a subject's ``draws``."""


@exported_from("zmesh.testing")
class Settings(Struct, frozen=True):
    """The limits within which a subject's scenarios are drawn: the number of nodes, the duration and the faults."""

    subject: str
    """The name of the system under test."""
    draws: tuple[Draw, ...]
    """The kinds of faults that may occur."""
    nodes: int = 5
    """The number of nodes."""
    fault_s: float = 120.0
    """The duration of the safety phase, in which faults occur."""
    settle_s: float = 30.0
    """The time within which the system must converge after all faults have ended."""
    faults_per_minute: float = 10.0
    """The average rate of faults."""
    max_loss: float = 0.05
    """The largest fraction of messages that a scenario loses, even while there is no fault."""
    max_duplicate: float = 0.0
    """The largest fraction of messages that arrive twice."""
    max_reorder: float = 0.0
    """The largest fraction of messages that arrive out of order."""
    max_skew_s: float = 2.0
    """The largest error of a wall clock."""
    max_drift: float = 0.001
    """The largest fraction by which a clock runs fast or slow."""


@exported_from("zmesh.testing")
class Subject:
    """The system under test.

    A subclass sets ``settings``, and implements ``build`` and ``complaints``. Each trial creates a new instance, builds
    it, and injects faults. It then heals the faults, and waits until there are no complaints.
    """

    settings: ClassVar[Settings]
    """The faults and network conditions that the system must tolerate."""
    kinds: ClassVar[Mapping[str, Begin]] = {}
    """Custom kinds of faults, by name."""

    def __init__(self, world: World, scenario: Scenario) -> None:
        self.world = world
        """The world to which the subject adds its hosts."""
        self.scenario = scenario
        """The scenario that is running."""

    def build(self) -> None:
        """Add the hosts, named by ``names_of``, start them, and add checkers with ``world.watch``."""
        raise NotImplementedError

    def complaints(self) -> list[str]:
        """Return a message for each way in which the system has not converged yet.

        The list must become empty within ``settle_s`` once all faults are healed.
        """
        raise NotImplementedError

    def endures(self, fault: Fault) -> bool:
        """Decide whether to inject a fault that is due.

        Return False to skip a fault that no system could survive, such as the loss of the data's last copy.
        """
        return True


# -- running a scenario ------------------------------------------------------------------------------------------------

# An outcome keeps this many frames of an exception's traceback.
FRAMES_SHOWN: Final = 4
# Garbage is collected only after this many allocations. A simulation has few cycles, so that saves a tenth of the time.
COLLECT_AFTER: Final = 50_000


@exported_from("zmesh.testing")
@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run. ``digest`` is a fingerprint of all that happened, up to the failure if there was one."""

    scenario: Scenario
    """The scenario that was run."""
    digest: str
    """A hash of the run, which is equal for identical runs."""
    statistics: WorldStatistics
    """The run's counts of events and messages."""
    failure: str = ""
    """The kind of failure and its message, or "" if the run passed."""
    ended_at: float = 0.0
    """The simulated time at which the run ended."""
    settled_s: float = 0.0
    """The time from the end of all faults until the system converged."""
    place: str = field(default="", compare=False)
    """The last lines of the traceback, if the failure was an exception."""

    @property
    def is_failure(self) -> bool:
        """Whether the run failed."""
        return bool(self.failure)

    @property
    def signature(self) -> str:
        """The failure without times, numbers and names, so that two runs with the same bug compare equal."""
        if not self.failure:
            return ""
        # A failure reads "KIND, TIME s: WHAT". All liveness failures count as the same bug.
        heading, _, what = self.failure.partition(": ")
        kind, _, _ = heading.partition(",")
        if kind.startswith(LivenessFailure.kind):
            what = ""
        # Replace each number with "#". That also makes the host names "n0" and "n1" equal.
        return re.sub(r"\d[\d.]*|\bn#", "#", f"{kind}: {what}")


@exported_from("zmesh.testing")
def run_trial(scenario: Scenario, subject_class: type[Subject], *, full_trace: bool = False) -> Outcome:
    """Run a scenario. Failures, exceptions of the subject included, are in the outcome and not raised."""
    with rare_collections(COLLECT_AFTER):
        return _run_and_check(scenario, subject_class, full_trace)


def _run_and_check(scenario: Scenario, subject_class: type[Subject], full_trace: bool) -> Outcome:
    world = World(scenario.seed, conditions=scenario.conditions, full_trace=full_trace)
    failure = ""
    place = ""
    settled_s = 0.0
    try:
        settled_s = _run(world, subject_class(world, scenario), scenario)
    except SimulationFailure as error:
        failure = str(error)
    except Exception as error:  # noqa: BLE001 - any exception of what is under test is a finding, not an accident
        failure = f"exception, {world.now:.6f} s: {type(error).__name__}: {error}"
        place = "".join(traceback.format_tb(error.__traceback__)[-FRAMES_SHOWN:])
    digest = world.trace.digest()
    statistics = world.statistics()
    ended_at = world.now
    world.close()
    return Outcome(scenario, digest, statistics, failure, ended_at, settled_s, place)


def _run(world: World, subject: Subject, scenario: Scenario) -> float:
    """Run both phases, and return the seconds that the subject took to converge."""
    injector = FaultInjector(world, subject.kinds, subject.endures)
    subject.build()
    _set_clocks(world, scenario)
    injector.schedule(scenario.faults)
    world.run_until(scenario.fault_s)
    injector.wait_for_long_pauses()
    injector.heal()
    return world.converge(subject.complaints, scenario.settle_s)


def _set_clocks(world: World, scenario: Scenario) -> None:
    for name, host in world.hosts.items():
        # ``stream`` derives an independent random generator from the seed and these labels.
        rng = stream(scenario.seed, "clock", name)
        if scenario.skew_s:
            host.clock.step_wall(rng.uniform(-scenario.skew_s, scenario.skew_s))
        if scenario.drift:
            host.drift(1.0 + rng.uniform(-scenario.drift, scenario.drift))


# -- drawing a scenario ------------------------------------------------------------------------------------------------

# A scenario includes each allowed kind of fault with this probability.
KIND_PROBABILITY: Final = 0.5
# No fault begins in the first seconds, so that the nodes can find each other.
QUIET_S: Final = 3.0


@exported_from("zmesh.testing")
def names_of(nodes: int) -> list[str]:
    """Return the host names of a scenario with this many nodes: "n0", "n1" and so on."""
    return [f"n{number}" for number in range(nodes)]


@exported_from("zmesh.testing")
def draw_scenario(settings: Settings, seed: int) -> Scenario:
    """Generate a random scenario within ``settings``. The same seed always gives the same scenario."""
    rng = stream(seed, "scenario", settings.subject)
    min_s = rng.choice((0.0002, 0.001, 0.02))

    def sometimes(maximum: float) -> float:
        return rng.uniform(0.0, maximum) if rng.random() < 0.5 else 0.0

    return Scenario(
        subject=settings.subject,
        seed=seed,
        nodes=settings.nodes,
        fault_s=settings.fault_s,
        settle_s=settings.settle_s,
        delay_s=(min_s, min_s * rng.choice((1.2, 2.0, 4.0))),
        loss=sometimes(settings.max_loss),
        duplicate=sometimes(settings.max_duplicate),
        reorder=sometimes(settings.max_reorder),
        skew_s=sometimes(settings.max_skew_s),
        drift=sometimes(settings.max_drift),
        faults=draw_faults(
            settings.draws,
            names_of(settings.nodes),
            QUIET_S,
            settings.fault_s - QUIET_S,
            settings.faults_per_minute,
            rng,
        ),
    )


def draw_faults(
    draws: Sequence[Draw],
    names: Sequence[str],
    start: float,
    for_s: float,
    faults_per_minute: float,
    rng: random.Random,
) -> tuple[Fault, ...]:
    """Draw the faults of the ``for_s`` seconds from ``start``: first which kinds, then how often, then each fault."""
    chosen = [draw for draw in draws if rng.random() < KIND_PROBABILITY]
    if not chosen:
        return ()
    rate = faults_per_minute / 60.0 * rng.choice((0.3, 1.0, 2.0))
    faults = []
    at = start + rng.expovariate(rate)
    while at < start + for_s:
        faults.append(_draw_fault(rng.choice(chosen), at, names, rng))
        at += rng.expovariate(rate)
    return tuple(faults)


def _draw_fault(draw: Draw, at: float, names: Sequence[str], rng: random.Random) -> Fault:
    if draw.befalls > 0:
        hosts = rng.sample(names, draw.befalls)
    elif draw.befalls == 0:
        hosts = rng.sample(names, rng.randint(1, len(names) - 1))
    else:
        hosts = []  # A fault that names no hosts affects all of them.
    for_s = rng.uniform(*draw.for_s)
    amount = rng.uniform(*draw.amount)
    return Fault(draw.kind, round(at, 3), round(for_s, 3), tuple(hosts), round(amount, 6))


# -- scenarios as JSON -------------------------------------------------------------------------------------------------

_decode: Callable[[bytes | str], Scenario] = msgspec.json.Decoder(Scenario).decode


def to_json(scenario: Scenario) -> str:
    """A scenario as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(scenario), indent=2).decode()


def from_json(text: str) -> Scenario:
    """Parse the JSON that ``to_json`` writes. Raises ``msgspec.ValidationError``."""
    return _decode(text)


# -- faults ------------------------------------------------------------------------------------------------------------

# Each kind of fault has a function in ``KINDS`` that begins the fault. It returns another function that ends the fault,
# or None if there is nothing to end.


class FaultInjector:
    """Begins faults at their times, and ends them."""

    def __init__(
        self,
        world: World,
        kinds: Mapping[str, Begin] | None = None,
        endures: Callable[[Fault], bool] = lambda _fault: True,
    ) -> None:
        self._world = world
        self._kinds = {**KINDS, **(kinds or {})}
        self._endures = endures
        # The running faults are numbered. Each has a function that ends it, and long pauses are also listed separately.
        self._running: dict[int, End] = {}
        self._long_pauses: dict[int, Fault] = {}
        self._count = 0
        # This counts the calls of ``heal``. A fault that was scheduled before the latest call never begins.
        self._healings = 0

    def schedule(self, faults: tuple[Fault, ...]) -> None:
        """Schedule faults. ``heal`` cancels those that have not begun."""
        for fault in faults:
            begin = self._prepare_old_disk(fault) if self._kinds.get(fault.kind) is _old_disk else None
            self._world.at(fault.at, self._begin, fault, self._healings, begin)

    def wait_for_long_pauses(self) -> None:
        """Run the world until all long pauses are over. They must outlast timeouts, so ``heal`` must not end them."""
        while self._long_pauses:
            self._world.run_until(
                max(self._world.now, *(pause.at + pause.for_s for pause in self._long_pauses.values()))
            )

    def heal(self) -> None:
        """End all faults, in the order in which they began, and start or resume every host."""
        self._healings += 1
        for number in list(self._running):
            self._end(number)
        self._world.network.lift_all()
        for host in self._world.hosts.values():
            host.resume()
            host.start_again()

    def _prepare_old_disk(self, fault: Fault) -> Begin:
        """Prepare an ``old_disk`` fault: copy the disk ``amount`` seconds before it, or now if that time has passed."""
        world = self._world
        files = dict[str, bytes]()
        copied_at = max(world.now, fault.at - max(fault.amount, 0.0))
        world.at(copied_at, lambda: files.update(world.host(fault.hosts[0]).disk.snapshot()))
        return partial(_old_disk, files=files)

    def _begin(self, fault: Fault, healings: int, begin: Begin | None) -> None:
        if healings != self._healings or not self._endures(fault):
            return
        begin = begin or self._kinds[fault.kind]
        end = begin(self._world, fault)
        if end is not None:
            self._count += 1
            self._running[self._count] = end
            if begin is _long_pause:
                self._long_pauses[self._count] = fault
            self._world.after(fault.for_s, self._end, self._count)

    def _end(self, number: int) -> None:
        end = self._running.pop(number, None)
        self._long_pauses.pop(number, None)
        if end is not None:
            end()
        # The end of another fault may have resumed or started a host that must stay paused.
        for fault in self._long_pauses.values():
            self._world.host(fault.hosts[0]).pause()


def rest_of(world: World, some: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names of all hosts that are not in ``some``."""
    return tuple(name for name in world.hosts if name not in some)


def _sides(world: World, names: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split the hosts into those that share a machine with one of ``names``, and all others."""
    inside = tuple(dict.fromkeys(host.name for name in names for host in world.machine(name)))
    return inside, rest_of(world, inside)


def _kill(world: World, fault: Fault) -> End:
    host = world.host(fault.hosts[0])
    host.kill()
    return host.start_again


def _power_off(world: World, fault: Fault) -> End:
    def start_all() -> None:
        for host in world.machine(fault.hosts[0]):
            host.start_again()

    world.host(fault.hosts[0]).power_off()
    return start_all


def _upgrade(world: World, fault: Fault) -> End:
    """End one host after the other, and start it ``amount`` seconds later with the newer version of its program.

    Hosts that were not upgraded yet when the fault is over keep the old version.
    """
    waiting = list(fault.hosts or world.hosts)

    def upgrade_next() -> None:
        if waiting:
            host = world.host(waiting.pop(0))
            host.upgrade()
            world.after(fault.amount, restart_and_continue, host)

    def restart_and_continue(host: Host) -> None:
        host.start_again()
        upgrade_next()

    upgrade_next()
    return waiting.clear


def _pause(world: World, fault: Fault) -> End:
    host = world.host(fault.hosts[0])
    host.pause()
    return host.resume


def _long_pause(world: World, fault: Fault) -> End:
    """Pause a host. ``FaultInjector`` recognizes this function, and keeps the host paused for the full time."""
    return _pause(world, fault)


def _slow(world: World, fault: Fault) -> End:
    """The host takes ``amount`` seconds to process each input."""
    host = world.host(fault.hosts[0])
    host.slow_down(fault.amount)
    return lambda: host.slow_down(0.0)


def _drift(world: World, fault: Fault) -> End:
    """The host's clocks run at the rate ``amount``."""
    host = world.host(fault.hosts[0])
    host.drift(fault.amount)
    return lambda: host.drift(1.0)


def _step_wall(world: World, fault: Fault) -> None:
    world.host(fault.hosts[0]).clock.step_wall(fault.amount)


def _clock_back(world: World, fault: Fault) -> End:
    """The host starts again with a wall clock that is ``amount`` seconds behind, and stays so."""
    world.host(fault.hosts[0]).clock.step_wall(-fault.amount)
    return _power_off(world, fault)


def _empty_disk(world: World, fault: Fault) -> End:
    return _old_disk(world, fault, {})


def _old_disk(world: World, fault: Fault, files: Mapping[str, bytes] | None = None) -> End:
    """The host starts again with ``files``, the copy that ``FaultInjector`` has made of its disk."""
    end = _power_off(world, fault)
    world.host(fault.hosts[0]).restore_disk(files or {})
    return end


def _disk_full(world: World, fault: Fault) -> End:
    """Fill the host's disk, so that only ``amount`` bytes are free."""
    disk = world.host(fault.hosts[0]).disk
    disk.conditions.capacity_bytes = disk.used_bytes + int(fault.amount)
    return lambda: setattr(disk.conditions, "capacity_bytes", None)


def _disk_errors(world: World, fault: Fault) -> End:
    """A share of the reads, writes and syncs fail."""
    conditions = world.host(fault.hosts[0]).disk.conditions

    def set_errors(share: float) -> None:
        conditions.read_error = conditions.write_error = conditions.sync_error = share

    set_errors(fault.amount)
    return lambda: set_errors(0.0)


def _slow_disk(world: World, fault: Fault) -> End:
    """A sync takes ``amount`` seconds."""
    conditions = world.host(fault.hosts[0]).disk.conditions
    before = conditions.sync_s
    conditions.sync_s = fault.amount
    return lambda: setattr(conditions, "sync_s", before)


def _flip_bit(world: World, fault: Fault) -> None:
    world.host(fault.hosts[0]).disk.flip_bit()


def _apply_rules(world: World, *rules: Rule) -> End:
    world.network.apply(*rules)
    return lambda: world.network.lift(*rules)


def _cut_out(world: World, fault: Fault) -> End:
    """The hosts lose their outbound traffic."""
    return _apply_rules(world, *between(*_sides(world, fault.hosts), both_ways=False))


def _cut_in(world: World, fault: Fault) -> End:
    """The hosts lose their inbound traffic."""
    inside, outside = _sides(world, fault.hosts)
    return _apply_rules(world, *between(outside, inside, both_ways=False))


def _partition(world: World, fault: Fault) -> End:
    return _apply_rules(world, *between(*_sides(world, fault.hosts)))


def _bridge(world: World, fault: Fault) -> End:
    """Partition ``hosts[1:]`` from the hosts that the fault does not name. ``hosts[0]`` still reaches both sides."""
    half, _ = _sides(world, fault.hosts[1:])
    _, others = _sides(world, fault.hosts)
    return _apply_rules(world, *between(half, others))


def _flap(world: World, fault: Fault) -> End:
    """Cut the hosts off and connect them in turn, each time for ``amount`` seconds."""
    rules = between(*_sides(world, fault.hosts))
    is_over = False
    is_cut = False

    def flip() -> None:
        nonlocal is_cut
        if is_over:
            return
        if is_cut:
            world.network.lift(*rules)
        else:
            world.network.apply(*rules)
        is_cut = not is_cut
        world.after(fault.amount, flip)

    def end() -> None:
        nonlocal is_over, is_cut
        is_over = True
        if is_cut:
            world.network.lift(*rules)
            is_cut = False

    flip()
    return end


def _clog(world: World, fault: Fault) -> End:
    """Hold the hosts' outbound traffic, and deliver all of it when the fault ends."""
    return _apply_rules(world, Rule(fault.hosts, EVERYONE, clog=True))


def _loss(world: World, fault: Fault) -> End:
    return _apply_rules(world, Rule(fault.hosts or EVERYONE, EVERYONE, loss=fault.amount))


def _duplicate(world: World, fault: Fault) -> End:
    return _apply_rules(world, Rule(fault.hosts or EVERYONE, EVERYONE, duplicate=fault.amount))


def _reorder(world: World, fault: Fault) -> End:
    """A third of the messages may be late by ``amount`` seconds."""
    return _apply_rules(world, Rule(fault.hosts or EVERYONE, EVERYONE, reorder=1 / 3, reorder_s=fault.amount))


def _throttle(world: World, fault: Fault) -> End:
    return _apply_rules(world, Rule(fault.hosts or EVERYONE, EVERYONE, bytes_per_s=fault.amount))


def _delay(world: World, fault: Fault) -> End:
    return _apply_rules(world, Rule(fault.hosts or EVERYONE, EVERYONE, delay=Delay.exponential(0.0, fault.amount)))


def _disconnect(world: World, fault: Fault) -> None:
    one, other = (world.host(name) for name in fault.hosts)
    world.network.close(one, other)


KINDS: Mapping[str, Begin] = {
    "kill": _kill,
    "power_off": _power_off,
    "upgrade": _upgrade,
    "pause": _pause,
    "long_pause": _long_pause,
    "slow": _slow,
    "drift": _drift,
    "step_wall": _step_wall,
    "clock_back": _clock_back,
    "empty_disk": _empty_disk,
    "old_disk": _old_disk,
    "disk_full": _disk_full,
    "disk_errors": _disk_errors,
    "slow_disk": _slow_disk,
    "flip_bit": _flip_bit,
    "cut_out": _cut_out,
    "cut_in": _cut_in,
    "partition": _partition,
    "bridge": _bridge,
    "flap": _flap,
    "clog": _clog,
    "loss": _loss,
    "duplicate": _duplicate,
    "reorder": _reorder,
    "throttle": _throttle,
    "delay": _delay,
    "disconnect": _disconnect,
}
