"""How fast, how quiet and how sure the membership of large meshes is: in the simulator, and (``real-``) on sockets.

Run: ``python perf/membership.py --case silent-death --nodes 1000 --json FILE``. A run is decided by its seed; the seeds
are 1, 2, 3 ... up to ``--runs``, and only the ``speed`` case depends on the machine. Messages take 0.2 to 2 ms.
Processes take no time to compute, except in ``join``, where a signature takes 80 us to check and links carry 1 Gbit/s.
Frames are counted as encoded, with what ZMTP and CURVE add. Results: docs/reference/benchmarks.md.
"""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from harness.real_mesh import real_idle, real_join, real_kill
from harness.runner import Contender, Measured, Results, at_least, benchmark_parser, run_interleaved, run_script
from msgspec.structs import replace

from tests.subjects.membership import MembershipMesh, MembershipProcess
from zmesh.base.config import PRESETS, MembershipSettings
from zmesh.base.records import Accusation, AccusationReason, Alive, Departure, MemberEventKind
from zmesh.registry.protocol.codec import encode_membership
from zmesh.registry.protocol.failure_detector import FailureDetector
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import Heartbeat, MembershipMessage, ProbeOutcome, Proposal, SendToNode, signed
from zmesh.registry.protocol.view import RecordStore
from zmesh.testing import EVERYONE, LAN, Conditions, Rule, World, between

# -- the simulated mesh: who was told what when, and what was sent -----------------------------------------------------

# Frames have the size that ``zmesh.registry.protocol.codec`` encodes, plus what ZMTP and CURVE add. What TCP and IP add
# depends on how the kernel packs them; ``TCP_IP_BYTES`` is for one packet a frame.

ZMTP_CURVE_BYTES: Final = 35  # flags and length, the command's name, the nonce, the authenticator, one byte of flags
TCP_IP_BYTES: Final = 104  # IPv4 and TCP with timestamps, for the frame and for the acknowledgement
CERTIFICATE: Final = b"c" * 300  # as long as a node's certificate is
REMEMBERED: Final = 64
LOSSY_LAN: Final = Conditions(LAN.delay, loss=0.05)


class UnfetchedRecords(RecordStore):
    """Records that nobody fetches: what is measured is gossip, which carries their hashes."""

    def follow(self, put: Iterable[Alive], drop: Iterable[Departure], source: str) -> None:
        """Want nothing."""


class GossipOnly(Membership):
    """The machine without the fetching of records."""

    records_type = UnfetchedRecords


class Sizes:
    """How many bytes a message is; messages sent to many are encoded once."""

    def __init__(self) -> None:
        self._heartbeat = ZMTP_CURVE_BYTES + len(encode_membership(Heartbeat(1_700_000_000_000, 100_000, 1 << 63)))
        self._known: dict[int, tuple[MembershipMessage, int]] = {}
        self.by_kind: Counter[str] = Counter()

    def __call__(self, message: Any) -> int:
        if type(message) is Heartbeat:
            return self._heartbeat
        known = self._known.get(id(message))
        if known is None or known[0] is not message:
            while len(self._known) >= REMEMBERED:
                del self._known[next(iter(self._known))]
            known = self._known[id(message)] = (message, ZMTP_CURVE_BYTES + len(encode_membership(message)))
        self.by_kind[type(message).__name__] += known[1]
        return known[1]


class Swarm:
    """A simulated mesh."""

    def __init__(
        self,
        seed: int,
        settings: MembershipSettings | None = None,
        *,
        conditions: Conditions = LAN,
        machine_class: type[Membership] = GossipOnly,
    ) -> None:
        self.world = World(seed, conditions=conditions)
        self.random = self.world.random("swarm")
        self.mesh = MembershipMesh(
            self.world, settings or MembershipSettings(), machine_class=machine_class, is_observed=False
        )
        self.mesh.certificate = CERTIFICATE
        self.sizes = Sizes()
        self.mesh.size_of = self.sizes

    @classmethod
    def joined(cls, nodes: int, seed: int, *, settle_s: float = 5.0, **options: Any) -> Swarm:
        """Nodes that know each other, some seconds old."""
        swarm = cls(seed, **options)
        swarm.mesh.start_joined([f"node-{number:05}" for number in range(nodes)])
        gc.collect()
        gc.freeze()  # a simulation makes no cycles worth looking for, and many objects to look through
        swarm.world.run_for(settle_s)
        return swarm

    @property
    def names(self) -> list[str]:
        """All hosts."""
        return list(self.world.hosts)

    def some(self, count: int) -> list[str]:
        """Hosts drawn at random."""
        return self.random.sample(self.names, count)

    def power_off(self, name: str) -> None:
        """A host is gone without a word, its kernel too."""
        self.world.hosts[name].power_off()
        self.mesh.dark.add(name)

    def deaths_since(self, when: float) -> dict[str, list[float]]:
        """After how long whose death was told to each node that was told of it."""
        deaths: dict[str, list[float]] = {}
        for at, _, told in self.mesh.told:
            if told.kind is MemberEventKind.DIED and at >= when:
                deaths.setdefault(told.alive.node_id, []).append(at - when)
        return deaths

    def bytes_sent(self, names: Sequence[str] | None = None) -> dict[str, int]:
        """By each host since the start."""
        return {name: self.world.hosts[name].sent_bytes for name in names or self.names}

    def frames_sent(self) -> int:
        """By all."""
        return sum(host.sent for host in self.world.hosts.values())

    def sizes_seen(self, of: Callable[[MembershipProcess], bool] = lambda node: True) -> set[int]:
        """The sizes of the views that nodes have now."""
        return {len(node.machine.view) for node in self.mesh.nodes() if of(node)}


def quantile(values: Sequence[float], share: float) -> float:
    """The value that ``share`` of them do not exceed."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


# -- plain SWIM, to show what the other rules are worth ----------------------------------------------------------------

# One observer's accusation is enough unless the accused refutes it in time. No second observer is heard, no kernel is
# asked, and no node doubts itself. All timers are the same.


class _PlainWatching(FailureDetector):
    def port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        """Nothing is made of it."""

    def forgive(self, late_s: float) -> None:
        """One's own pause counts as the others' silence."""

    def _timeout_factor(self, silent: int) -> float:
        return 1.0


class PlainSwim(GossipOnly):
    """See the module."""

    watching_type = _PlainWatching


def plain_settings(settings: MembershipSettings) -> MembershipSettings:
    """One accuser is enough, whatever the others say."""
    return replace(settings, quorum=1, agreement=0.0)


# -- the simulated cases -----------------------------------------------------------------------------------------------

BAD = 10
VERIFY_S = 80e-6
GIGABIT = 125_000_000.0
POISSON_95 = 2.996  # no event in N hours: with 95 % confidence the rate is below this over N

Case = Callable[[int, int, float, MembershipSettings], Measured]


def silent_death(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """A host loses power: when do all the others know?"""
    return _death(Swarm.joined(nodes, seed, settings=settings), is_kill=False)


def kill(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """A process is killed: its kernel closes the connections, and refuses new ones."""
    return _death(Swarm.joined(nodes, seed, settings=settings), is_kill=True)


def _death(swarm: Swarm, *, is_kill: bool) -> Measured:
    swarm.world.run_for(swarm.random.random())
    name = swarm.some(1)[0]
    since = swarm.world.now
    if is_kill:
        swarm.world.hosts[name].kill()
    else:
        swarm.power_off(name)
    swarm.world.run_for(10.0 * swarm.mesh.settings.wide.interval_s)
    deaths = swarm.deaths_since(since)
    told = deaths.pop(name, [])
    missing = len(swarm.names) - 1 - len(told)
    values = told + [float("inf")] * missing
    return {
        "p50_s": quantile(values, 0.5),
        "p99_s": quantile(values, 0.99),
        "max_s": max(values),
        "healthy_removed": float(len(deaths)),
    }


def steady(nodes: int, seed: int, scale: float, settings: MembershipSettings) -> Measured:
    """Nothing happens: what does it cost?"""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    bytes_before, frames_before, seconds = sum(swarm.bytes_sent().values()), swarm.frames_sent(), 30.0 * scale
    swarm.world.run_for(seconds)
    bytes_rate = (sum(swarm.bytes_sent().values()) - bytes_before) / seconds / nodes
    frames_rate = (swarm.frames_sent() - frames_before) / seconds / nodes
    return {
        "bytes_per_second_per_node": bytes_rate,
        "with_tcp_ip_bytes_per_second_per_node": bytes_rate + frames_rate * TCP_IP_BYTES,
        "frames_per_second_per_node": frames_rate,
    }


def loss(nodes: int, seed: int, scale: float, settings: MembershipSettings) -> Measured:
    """Five messages of a hundred are lost, everywhere: is anybody removed?"""
    swarm = Swarm.joined(nodes, seed, settings=settings, conditions=LOSSY_LAN)
    seconds = 60.0 * scale
    swarm.world.run_for(seconds)
    hours = nodes * seconds / 3600.0
    false = float(len(swarm.deaths_since(0.0)))
    bound = POISSON_95 / hours * 1000.0 if not false else float("nan")
    return {"node_hours": hours, "false_deaths": false, "bound95_per_1000_node_hours": bound}


def slow(
    nodes: int,
    seed: int,
    scale: float,
    settings: MembershipSettings,
    *,
    is_plain: bool = False,
    is_frozen: bool = False,
) -> Measured:
    """One process of ten stops for 1 to 5 s, again and again, with 6 to 30 s from one stop to the next.

    ``is_frozen``: the kernel stops with it, as when a virtual machine is held.
    """
    in_force = plain_settings(settings) if is_plain else settings
    swarm = Swarm.joined(nodes, seed, settings=in_force, machine_class=PlainSwim if is_plain else GossipOnly)
    sleepy = swarm.some(nodes // 10)

    def nap(name: str) -> None:
        pause_s = swarm.random.uniform(1.0, 5.0)
        swarm.world.hosts[name].pause_for(pause_s)
        if is_frozen:
            swarm.mesh.dark.add(name)
            swarm.world.after(pause_s, swarm.mesh.dark.discard, name)
        swarm.world.after(swarm.random.uniform(6.0, 30.0), nap, name)

    for name in sleepy:
        swarm.world.after(swarm.random.uniform(0.0, 10.0), nap, name)
    seconds = 60.0 * scale
    swarm.world.run_for(seconds)
    ended = {(told.alive.node_id, told.alive.life) for _, _, told in swarm.mesh.told if told.kind.value == "died"}
    hours = nodes * seconds / 3600.0
    return {
        "node_hours": hours,
        "false_deaths": float(len(ended)),
        "false_deaths_of_healthy": float(sum(name not in sleepy for name, _ in ended)),
        "false_deaths_per_1000_node_hours": len(ended) / hours * 1000.0,
    }


def flap(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """Ten nodes are cut off for 20 s, connected for 20 s, and so on."""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    bad = swarm.some(BAD)

    def turn(rules: tuple[Rule, Rule], is_cut: bool) -> None:
        (swarm.world.network.lift if is_cut else swarm.world.network.apply)(*rules)
        swarm.world.after(20.0, turn, rules, not is_cut)

    since = swarm.world.now
    for name in bad:
        one, other = between((name,), tuple(other for other in swarm.names if other != name))
        turn((one, other), is_cut=False)
    return _judge_removals(swarm, bad, since)


def lossy(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """Ten nodes lose four of five messages that they send."""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    bad, since = swarm.some(BAD), swarm.world.now
    for name in bad:
        swarm.world.network.apply(Rule((name,), EVERYONE, loss=0.8))
    return _judge_removals(swarm, bad, since)


def _judge_removals(swarm: Swarm, bad: list[str], since: float) -> Measured:
    before = {node.node_id: node.machine.views_installed for node in swarm.mesh.nodes()}
    swarm.world.run_for(30.0)
    deaths = swarm.deaths_since(since)
    healthy = [node for node in swarm.mesh.nodes() if node.node_id not in bad]
    everywhere = [name for name in bad if all(name not in node.machine.view.members for node in healthy)]
    return {
        "bad_removed": float(len(everywhere)),
        "healthy_removed": float(sum(name not in bad for name in deaths)),
        "views": float(max(node.machine.views_installed - before[node.node_id] for node in healthy)),
        "removed_by_s": max((quantile(deaths[name], 0.98) for name in everywhere), default=float("inf")),
    }


def liars(nodes: int, seed: int, scale: float, settings: MembershipSettings) -> Measured:
    """Two nodes accuse everybody, every 5 s, to the stewards in charge."""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    seconds = 20.0 * scale
    start = swarm.bytes_sent()
    swarm.world.run_for(seconds)
    middle = swarm.bytes_sent()
    bad = swarm.some(2)
    for name in bad:
        _accuse_all(swarm, name)
    swarm.world.run_for(seconds)
    end = swarm.bytes_sent()
    healthy = [name for name in swarm.names if name not in bad]
    steady_rate = sum(middle[name] - start[name] for name in healthy) / len(healthy)
    attacked = [end[name] - middle[name] for name in healthy]
    return {
        "healthy_removed": float(len(swarm.deaths_since(0.0))),
        "traffic_over_steady": sum(attacked) / len(attacked) / steady_rate,
        "busiest_over_steady": max(attacked) / steady_rate,
    }


def _accuse_all(swarm: Swarm, name: str) -> None:
    node = swarm.mesh.node(name)
    view, signer = node.machine.view, swarm.mesh.signer(name)
    accusations = tuple(
        signed(Accusation(name, alive.node_id, alive.incarnation, alive.life, AccusationReason.SILENT), signer)
        for alive in view.members.values()
        if alive.node_id != name
    )
    for leader in view.leaders():
        node.perform(SendToNode(view.members[leader].contact, Proposal(0, accusations)))
    swarm.world.after(5.0, _accuse_all, swarm, name)


def join(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """One node runs; all the others start within a second, and know it alone."""
    swarm = Swarm(seed, settings, conditions=replace(LAN, bytes_per_s=GIGABIT))
    swarm.mesh.verify_s = VERIFY_S
    swarm.mesh.start("seed")
    swarm.world.run_for(3.0)
    since = swarm.world.now
    for number in range(1, nodes):
        swarm.world.after(swarm.random.random(), swarm.mesh.start, f"node-{number:05}", ("seed",))
    seen: set[int] = set()
    while swarm.world.now - since < 60.0:
        swarm.world.run_for(0.05)
        sizes = swarm.sizes_seen()
        seen |= sizes
        if sizes == {nodes} and len(swarm.mesh.nodes()) == nodes:
            break
    return {
        "agreed_s": swarm.world.now - since,
        "distinct_sizes": float(len(seen - {1})),
        "megabytes_per_node": sum(swarm.bytes_sent().values()) / nodes / 1e6,
    }


def heal(nodes: int, seed: int, _scale: float, settings: MembershipSettings) -> Measured:
    """Cut in half for 60 s, then healed."""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    half = swarm.some(nodes // 2)
    rest = tuple(name for name in swarm.names if name not in frozenset(half))
    rules = between(tuple(half), rest)
    swarm.world.network.apply(*rules)
    swarm.world.run_for(60.0)
    sizes = swarm.sizes_seen()
    swarm.world.network.lift(*rules)
    agreed_s = swarm.world.converge(swarm.mesh.complaints, 60.0, every_s=0.05)
    return {"agreed_s": agreed_s, "distinct_sizes": float(len(sizes))}


def speed(nodes: int, seed: int, scale: float, settings: MembershipSettings) -> Measured:
    """How much processor time 60 simulated seconds take."""
    swarm = Swarm.joined(nodes, seed, settings=settings)
    before, frames = time.process_time(), swarm.frames_sent()
    swarm.world.run_for(60.0 * scale)
    cpu_s = time.process_time() - before
    sent = swarm.frames_sent() - frames
    return {"cpu_s": cpu_s, "cpu_us_per_message": cpu_s / sent * 1e6}


CASES: Mapping[str, tuple[Case, int]] = {
    "silent-death": (silent_death, 1000),
    "kill": (kill, 1000),
    "steady": (steady, 1000),
    "loss": (loss, 1000),
    "slow": (slow, 1000),
    "flap": (flap, 1000),
    "lossy": (lossy, 1000),
    "liars": (liars, 5000),
    "join": (join, 2000),
    "heal": (heal, 1000),
    "speed": (speed, 1000),
}


REAL = {"real-kill": (real_kill, 200), "real-join": (real_join, 1000), "real-idle": (real_idle, 1000)}


def main(argv: list[str]) -> int:
    """Run the cases asked for."""
    parser = benchmark_parser(__doc__ or "")
    parser.add_argument("--nodes", type=at_least(2), help="default: what the goal of the case is about")
    parser.add_argument("--preset", choices=list(PRESETS), default="lan")
    options = parser.parse_args(argv)
    results = Results((), options)
    settings = PRESETS[options.preset].membership
    for name, (case, default_nodes) in CASES.items():
        if results.wants(name):
            nodes = options.nodes or default_nodes
            seeds = iter(range(1, options.runs + 1))
            variant = f"{options.preset}, {nodes} nodes, simulated"
            contenders = [_contender(variant, case, nodes, seeds, options.scale, settings)]
            if case is slow:
                others = {"plain SWIM": partial(slow, is_plain=True), "kernels stop too": partial(slow, is_frozen=True)}
                for words, other in others.items():
                    seeds = iter(range(1, options.runs + 1))
                    contenders.append(_contender(f"{variant}, {words}", other, nodes, seeds, options.scale, settings))
            run_interleaved(results, name, contenders, options.runs)
    for name, (real, default_nodes) in REAL.items():
        if results.wants(name) and options.case == name:  # each takes minutes, and the whole machine
            nodes = options.nodes or default_nodes
            variant = f"{options.preset}, {nodes} nodes, real, control planes"
            contender = Contender("zmesh", variant, partial(real, nodes, options.preset))
            run_interleaved(results, name, [contender], options.runs)
    return results.finish()


def _contender(
    variant: str, case: Case, nodes: int, seeds: Iterator[int], scale: float, settings: MembershipSettings
) -> Contender:
    def measure() -> Measured:
        return case(nodes, next(seeds), scale, settings)

    return Contender("zmesh", variant, measure)


if __name__ == "__main__":
    run_script(main)
