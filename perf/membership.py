"""Measures the failure detection, false positives, traffic and convergence of the membership protocol.

Run: ``python perf/membership.py --case silent-death --nodes 1000``.

- ``silent-death``, ``kill``: the time until all nodes detect a power failure, or a killed process.
- ``steady``: the idle traffic per node, including the overhead of ZMTP and CURVE, with and without TCP/IP headers.
- ``loss``: false positives with 5% packet loss.
- ``slow``: false positives while 10% of the processes are repeatedly suspended for 1 to 5 s, compared with plain SWIM.
- ``flap``, ``lossy``: which nodes are removed when ten keep disconnecting, or lose 80% of their outgoing packets.
- ``liars``: the removals and the traffic when two nodes accuse all others.
- ``join``, ``heal``: the time to converge after all nodes start within a second, or after a partition of 60 s.
- ``speed``: the CPU time needed to simulate 60 s.

These cases run in the simulator, with network delays of 0.2 to 2 ms and the seeds from 1 to ``--runs``. Only ``speed``
depends on the machine. Computation takes no simulated time, except in ``join``, where verifying a signature takes 80 us
and links carry 1 Gbit/s.

``real-kill``, ``real-join`` and ``real-idle`` run the membership layer of each node on loopback sockets. They take
minutes, so they run only if ``--case`` gives their full name.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple

from harness.real_mesh import real_idle, real_join, real_kill
from harness.runner import Contender, Measured, Results, at_least, benchmark_parser, run_script, seeded
from harness.usage import duration_values, quantile
from msgspec.structs import replace

from tests.subjects.membership import MembershipMesh
from zmesh.base.config import PRESETS, MembershipSettings
from zmesh.base.records import Accusation, AccusationReason, Alive, Departure, MemberEventKind
from zmesh.registry.protocol.codec import encode_membership, encode_record
from zmesh.registry.protocol.failure_detector import FailureDetector
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import Heartbeat, MembershipMessage, ProbeOutcome, Proposal, SendToNode, signed
from zmesh.registry.protocol.record_store import RecordStore
from zmesh.registry.protocol.view import NodeKind
from zmesh.testing import EVERYONE, LAN, Conditions, Rule, World, between
from zmesh.testing.environment.control_plane import make_record

# -- the simulated mesh ------------------------------------------------------------------------------------------------

# Traffic is counted as each frame's encoded size plus the overhead of ZMTP and CURVE. The estimate of the TCP/IP
# overhead assumes that the kernel sends each frame in a separate packet.

# This is ZeroMQ's overhead per frame. ZMTP adds flags and a length. CURVE adds a command name, a nonce, an
# authenticator and one byte of flags.
ZMTP_CURVE_BYTES: Final = 35
# This is the TCP/IP overhead per frame: the headers of one data packet and one ACK. It assumes IPv4 and TCP timestamps.
TCP_IP_BYTES: Final = 104
CERTIFICATE: Final = b"c" * 300  # the size of a real node certificate
RECORD: Final = encode_record(make_record("node", 0, "host"))
SIZE_CACHE_ENTRIES: Final = 64
LOSSY_LAN: Final = Conditions(LAN.delay, loss=0.05)


class UnfetchedRecords(RecordStore):
    """A stub that never fetches membership records, so that the benchmark measures only gossip traffic.

    It takes every node for a server.
    """

    def kind_of(self, alive: Alive) -> NodeKind:
        return NodeKind.SERVER

    def follow(self, put: Iterable[Alive], drop: Iterable[Departure], source: str) -> None:
        """Ignore the changes."""


class GossipOnly(Membership):
    """A membership state machine that gossips, but never fetches membership records."""

    records_type = UnfetchedRecords


class Sizes:
    """Computes the wire size of messages, with a cache for messages that have many recipients."""

    def __init__(self) -> None:
        self._heartbeat = ZMTP_CURVE_BYTES + len(encode_membership(Heartbeat(1_700_000_000_000, 100_000, 1 << 63)))
        self._known: dict[int, tuple[MembershipMessage, int]] = {}

    def __call__(self, message: Any) -> int:
        if type(message) is Heartbeat:
            return self._heartbeat
        known = self._known.get(id(message))
        if known is None or known[0] is not message:
            while len(self._known) >= SIZE_CACHE_ENTRIES:
                del self._known[next(iter(self._known))]
            known = self._known[id(message)] = (message, ZMTP_CURVE_BYTES + len(encode_membership(message)))
        return known[1]


class Trial(NamedTuple):
    """The parameters of one simulated run."""

    nodes: int
    scale: float
    settings: MembershipSettings
    seed: int


class SimulatedMesh:
    def __init__(self, trial: Trial, conditions: Conditions = LAN, machine: type[Membership] = GossipOnly) -> None:
        self.world = World(trial.seed, conditions=conditions)
        self.random = self.world.random("swarm")
        self.mesh = MembershipMesh(self.world, trial.settings, machine_class=machine, is_observed=False)
        self.mesh.certificate = CERTIFICATE
        self.mesh.record_of = lambda node_id: RECORD
        self.mesh.size_of = Sizes()

    @classmethod
    def joined(cls, trial: Trial, **options: Any) -> SimulatedMesh:
        """Create a mesh whose nodes already know each other, and let it settle."""
        simulation = cls(trial, **options)
        simulation.mesh.start_joined([f"node-{number:05}" for number in range(trial.nodes)])
        gc.collect()
        # Exclude the mesh's many long-lived objects from garbage collection.
        gc.freeze()
        simulation.world.run_for(5.0)
        return simulation

    @property
    def names(self) -> list[str]:
        return list(self.world.hosts)

    def some(self, count: int) -> list[str]:
        """Return the names of ``count`` random hosts."""
        return self.random.sample(self.names, count)

    def deaths_since(self, when: float) -> dict[str, list[float]]:
        """Return ``{node name: detection times}`` for the nodes that were declared dead since ``when``.

        Each time says when one peer learned of the death, in seconds after ``when``.
        """
        deaths: dict[str, list[float]] = {}
        for at, _, told in self.mesh.told:
            if told.kind is MemberEventKind.DIED and at >= when:
                deaths.setdefault(told.alive.node_id, []).append(at - when)
        return deaths

    def bytes_sent(self) -> dict[str, int]:
        """Return how many bytes each host has sent since the simulation started."""
        return {name: host.sent_bytes for name, host in self.world.hosts.items()}

    def frames_sent(self) -> int:
        return sum(host.sent for host in self.world.hosts.values())

    def sizes_seen(self) -> set[int]:
        """Return the distinct sizes of the nodes' current membership views."""
        return {len(node.machine.view) for node in self.mesh.nodes()}


# -- the baseline: plain SWIM ------------------------------------------------------------------------------------------

# In plain SWIM, one peer's suspicion is enough to remove a node, unless the node objects in time. Unlike zmesh, plain
# SWIM does not probe the suspect's port, or allow for delays in the local process. Both use the same timeouts here.


class _PlainDetector(FailureDetector):
    def port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        """Ignore the result of the probe."""

    def ignore_silence(self, late_s: float) -> None:
        """Do nothing, because plain SWIM does not extend its timeouts after the local process was paused."""

    def _timeout_factor(self, silent: int) -> float:
        return 1.0


class PlainSwim(GossipOnly):
    """The membership state machine with the failure detector of plain SWIM."""

    detector_type = _PlainDetector


# -- the simulated cases -----------------------------------------------------------------------------------------------

FAULTY_NODES = 10
VERIFY_S = 80e-6
GIGABIT = 125_000_000.0
# If no event occurs in N hours, the rate is below ``POISSON_95 / N`` events per hour, with 95% confidence.
POISSON_95 = 2.996


def death(trial: Trial, *, is_kill: bool = False) -> Measured:
    """Measure how long the other nodes take to detect a power failure, or a killed process on a host that stays up."""
    simulation = SimulatedMesh.joined(trial)
    simulation.world.run_for(simulation.random.random())
    name = simulation.some(1)[0]
    since = simulation.world.now
    if is_kill:
        simulation.world.hosts[name].kill()
    else:
        simulation.world.hosts[name].power_off()
        simulation.mesh.dark.add(name)
    simulation.world.run_for(10.0 * simulation.mesh.settings.wide.interval_s)
    deaths = simulation.deaths_since(since)
    told = deaths.pop(name, [])
    missing = len(simulation.names) - 1 - len(told)
    return duration_values(told + [float("inf")] * missing) | {"healthy_removed": float(len(deaths))}


def steady(trial: Trial) -> Measured:
    """Measure the traffic of an idle mesh."""
    simulation = SimulatedMesh.joined(trial)
    bytes_before, frames_before, seconds = (
        sum(simulation.bytes_sent().values()),
        simulation.frames_sent(),
        30.0 * trial.scale,
    )
    simulation.world.run_for(seconds)
    bytes_rate = (sum(simulation.bytes_sent().values()) - bytes_before) / seconds / trial.nodes
    frames_rate = (simulation.frames_sent() - frames_before) / seconds / trial.nodes
    return {
        "bytes_per_second_per_node": bytes_rate,
        "with_tcp_ip_bytes_per_second_per_node": bytes_rate + frames_rate * TCP_IP_BYTES,
        "frames_per_second_per_node": frames_rate,
    }


def loss(trial: Trial) -> Measured:
    """Count the nodes that are wrongly removed while every link loses 5% of its messages."""
    simulation = SimulatedMesh.joined(trial, conditions=LOSSY_LAN)
    seconds = 60.0 * trial.scale
    simulation.world.run_for(seconds)
    hours = trial.nodes * seconds / 3600.0
    false = float(len(simulation.deaths_since(0.0)))
    bound = POISSON_95 / hours * 1000.0 if not false else float("nan")
    return {"node_hours": hours, "false_deaths": false, "bound95_per_1000_node_hours": bound}


def slow(trial: Trial, *, is_plain: bool = False, is_frozen: bool = False) -> Measured:
    """Count how often a live node is declared dead while 10% of the processes keep pausing.

    These processes pause for 1 to 5 s, every 6 to 30 s. With ``is_frozen``, their kernels pause too, as in a suspended
    virtual machine. With ``is_plain``, the nodes use plain SWIM instead of zmesh's failure detector.
    """
    if is_plain:
        trial = trial._replace(settings=replace(trial.settings, quorum=1, agreement=0.0))
    simulation = SimulatedMesh.joined(trial, machine=PlainSwim if is_plain else GossipOnly)
    pausing = simulation.some(trial.nodes // 10)

    def pause(name: str) -> None:
        pause_s = simulation.random.uniform(1.0, 5.0)
        simulation.world.hosts[name].pause_for(pause_s)
        if is_frozen:
            simulation.mesh.dark.add(name)
            simulation.world.after(pause_s, simulation.mesh.dark.discard, name)
        simulation.world.after(simulation.random.uniform(6.0, 30.0), pause, name)

    for name in pausing:
        simulation.world.after(simulation.random.uniform(0.0, 10.0), pause, name)
    seconds = 60.0 * trial.scale
    simulation.world.run_for(seconds)
    ended = {(told.alive.node_id, told.alive.life) for _, _, told in simulation.mesh.told if told.kind.value == "died"}
    hours = trial.nodes * seconds / 3600.0
    return {
        "node_hours": hours,
        "false_deaths": float(len(ended)),
        "false_deaths_of_healthy": float(sum(name not in pausing for name, _ in ended)),
        "false_deaths_per_1000_node_hours": len(ended) / hours * 1000.0,
    }


def flap(trial: Trial) -> Measured:
    """Make ten nodes go offline and online in periods of 20 s, and count the nodes that the mesh removes."""
    simulation = SimulatedMesh.joined(trial)
    bad = simulation.some(FAULTY_NODES)

    def switch(rules: tuple[Rule, Rule], is_cut: bool) -> None:
        (simulation.world.network.lift if is_cut else simulation.world.network.apply)(*rules)
        simulation.world.after(20.0, switch, rules, not is_cut)

    since = simulation.world.now
    for name in bad:
        one, other = between((name,), tuple(other for other in simulation.names if other != name))
        switch((one, other), is_cut=False)
    return _judge_removals(simulation, bad, since)


def lossy(trial: Trial) -> Measured:
    """Make ten nodes lose 80% of their outgoing messages, and count the nodes that the mesh removes."""
    simulation = SimulatedMesh.joined(trial)
    bad, since = simulation.some(FAULTY_NODES), simulation.world.now
    for name in bad:
        simulation.world.network.apply(Rule((name,), EVERYONE, loss=0.8))
    return _judge_removals(simulation, bad, since)


def _judge_removals(simulation: SimulatedMesh, bad: list[str], since: float) -> Measured:
    before = {node.node_id: node.machine.views_installed for node in simulation.mesh.nodes()}
    simulation.world.run_for(30.0)
    deaths = simulation.deaths_since(since)
    healthy = [node for node in simulation.mesh.nodes() if node.node_id not in bad]
    everywhere = [name for name in bad if all(name not in node.machine.view.members for node in healthy)]
    return {
        "bad_removed": float(len(everywhere)),
        "healthy_removed": float(sum(name not in bad for name in deaths)),
        "views": float(max(node.machine.views_installed - before[node.node_id] for node in healthy)),
        "removed_by_s": max((quantile(deaths[name], 0.98) for name in everywhere), default=float("inf")),
    }


def liars(trial: Trial) -> Measured:
    """Measure the effect of two nodes that falsely report all other nodes as failed, every 5 s."""
    simulation = SimulatedMesh.joined(trial)
    seconds = 20.0 * trial.scale
    start = simulation.bytes_sent()
    simulation.world.run_for(seconds)
    middle = simulation.bytes_sent()
    bad = simulation.some(2)
    for name in bad:
        _accuse_all(simulation, name)
    simulation.world.run_for(seconds)
    end = simulation.bytes_sent()
    healthy = [name for name in simulation.names if name not in bad]
    steady_rate = sum(middle[name] - start[name] for name in healthy) / len(healthy)
    attacked = [end[name] - middle[name] for name in healthy]
    return {
        "healthy_removed": float(len(simulation.deaths_since(0.0))),
        "traffic_over_steady": sum(attacked) / len(attacked) / steady_rate,
        "busiest_over_steady": max(attacked) / steady_rate,
    }


def _accuse_all(simulation: SimulatedMesh, name: str) -> None:
    node = simulation.mesh.node(name)
    view, signer = node.machine.view, simulation.mesh.signer(name)
    accusations = tuple(
        signed(Accusation(name, alive.node_id, alive.incarnation, alive.life, AccusationReason.SILENT), signer)
        for alive in view.members.values()
        if alive.node_id != name
    )
    for leader in view.leaders():
        node.perform(SendToNode(view.members[leader].contact, Proposal(0, accusations)))
    simulation.world.after(5.0, _accuse_all, simulation, name)


def join(trial: Trial) -> Measured:
    """Measure convergence when all nodes start within a second, and know only one seed node."""
    simulation = SimulatedMesh(trial, conditions=replace(LAN, bytes_per_s=GIGABIT))
    simulation.mesh.verify_s = VERIFY_S
    simulation.mesh.start("seed")
    simulation.world.run_for(3.0)
    since = simulation.world.now
    for number in range(1, trial.nodes):
        simulation.world.after(simulation.random.random(), simulation.mesh.start, f"node-{number:05}", ("seed",))
    seen: set[int] = set()
    while simulation.world.now - since < 60.0:
        simulation.world.run_for(0.05)
        sizes = simulation.sizes_seen()
        seen |= sizes
        if sizes == {trial.nodes} and len(simulation.mesh.nodes()) == trial.nodes:
            break
    return {
        "agreed_s": simulation.world.now - since,
        "distinct_sizes": float(len(seen - {1})),
        "megabytes_per_node": sum(simulation.bytes_sent().values()) / trial.nodes / 1e6,
    }


def heal(trial: Trial) -> Measured:
    """Measure convergence after the mesh has been partitioned into halves for 60 s."""
    simulation = SimulatedMesh.joined(trial)
    half = simulation.some(trial.nodes // 2)
    rest = tuple(name for name in simulation.names if name not in frozenset(half))
    rules = between(tuple(half), rest)
    simulation.world.network.apply(*rules)
    simulation.world.run_for(60.0)
    sizes = simulation.sizes_seen()
    simulation.world.network.lift(*rules)
    agreed_s = simulation.world.converge(simulation.mesh.complaints, 60.0, every_s=0.05)
    return {"agreed_s": agreed_s, "distinct_sizes": float(len(sizes))}


def speed(trial: Trial) -> Measured:
    """Measure the CPU time needed to simulate 60 seconds."""
    simulation = SimulatedMesh.joined(trial)
    before, frames = time.process_time(), simulation.frames_sent()
    simulation.world.run_for(60.0 * trial.scale)
    cpu_s = time.process_time() - before
    sent = simulation.frames_sent() - frames
    return {"cpu_s": cpu_s, "cpu_us_per_message": cpu_s / sent * 1e6}


CASES = {
    "silent-death": death,
    "kill": partial(death, is_kill=True),
    **{case.__name__: case for case in (steady, loss, slow, flap, lossy, liars, join, heal, speed)},
}
REAL = {"real-kill": real_kill, "real-join": real_join, "real-idle": real_idle}
NODES = {"liars": 5000, "join": 2000, "real-kill": 200}  # The other cases have 1,000.


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    parser.add_argument("--nodes", type=at_least(2), help="size of the mesh (default: 200 to 5,000, by case)")
    parser.add_argument("--preset", choices=list(PRESETS), default="lan")
    options = parser.parse_args(argv)
    results = Results((), options)
    for name in (*CASES, *REAL):
        nodes = options.nodes or NODES.get(name, 1000)
        label = f"{options.preset}, {nodes} nodes"
        if name in CASES:
            variants: dict[str, Any] = {"simulated": CASES[name]}
            if name == "slow":
                variants["simulated, plain SWIM"] = partial(slow, is_plain=True)
                variants["simulated, kernels stop too"] = partial(slow, is_frozen=True)
            trial = partial(Trial, nodes, options.scale, PRESETS[options.preset].membership)
            results.measure(name, [_contender(f"{label}, {each}", variants[each], trial) for each in variants])
        elif results.wants(name) and name in options.case:
            # These cases occupy the whole machine for minutes, so they run only when named in full.
            measure = partial(REAL[name], nodes, options.preset)
            results.measure(name, [Contender("zmesh", f"{label}, real, control planes", measure)])
    return results.finish()


def _contender(variant: str, case: Callable[[Trial], Measured], trial_of: Callable[[int], Trial]) -> Contender:
    return Contender("zmesh", variant, seeded(lambda seed: case(trial_of(seed))))


if __name__ == "__main__":
    run_script(main)
