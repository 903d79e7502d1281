"""How far, how quickly and how economically broadcast trees reach all nodes of large meshes, in the simulator.

Run: ``python perf/broadcast.py --case steady --nodes 1000 --json FILE``. Cases: ``steady``, in which three nodes
publish in turn once their trees have grown, and ``crash``, in which 80 of 100 processes are killed at once while the
others publish. A run is decided by its seed; the seeds are 1, 2, 3 ... up to ``--runs``. Processes take no time to
compute; links take 0.2 to 2 ms, each its own. Results: docs/reference/benchmarks.md.
"""

from __future__ import annotations

import gc
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from harness.runner import Contender, Goal, Measured, Results, at_least, benchmark_parser, run_interleaved, run_script

from zmesh.messaging.protocol.frames import TopicFrame, TopicRecordGroup, encode
from zmesh.messaging.protocol.plumtree import (
    TRY_S,
    DeliverBroadcast,
    Gossip,
    LostBroadcasts,
    Overlay,
    Plumtree,
    Positions,
    PositionsKind,
    Rings,
    SendTo,
    TreeEffect,
)
from zmesh.messaging.protocol.plumtree_codec import TREE_TOPIC, LeaveTree, SignedFrame, encode_tree
from zmesh.testing import Conditions, Delay, Host, Process, World

# -- the simulated mesh ------------------------------------------------------------------------------------------------

# Nodes run the machines that real ones do: ``Plumtree``, and ``Overlay``, which finds the neighbours on the
# membership's rings. Links keep their order, lose nothing while both ends live, and each has a delay of its own.
# Message sizes are those that ``zmesh.registry.protocol.codec`` encodes.

PAYLOAD: Final = bytes(64)
DELAYS_S: Final = (0.0002, 0.002)  # of a link; a tenth more or less for each message
PALETTE: Final = 64  # different delays
SIGNATURE: Final = bytes(64)
GREETINGS: Final = (PositionsKind.HELLO, PositionsKind.STRANGER)


class TreeNode(Process):
    """A node, which publishes when it is told to."""

    def __init__(self, host: Host, forest: Forest) -> None:
        super().__init__(host)
        self.forest = forest
        self.machine = Plumtree(host.name, 1)
        self.overlay = Overlay(host.name, forest.rings)

    def start(self, now: float) -> None:
        """Look for neighbours."""
        self._review(now)

    def receive(self, now: float, sender: str, message: Any) -> None:
        """As ``zmesh.messaging.groups.broadcast_trees`` does it."""
        machine, overlay = self.machine, self.overlay
        if type(message) is LeaveTree:
            if overlay.left(now, sender):
                self._do(now, machine.remove(now, sender))
        else:
            is_greeting = type(message) is Positions and message.kind in GREETINGS
            if is_greeting and overlay.greeted(now, sender):
                self._do(now, machine.add(now, sender, is_greeting=False))
            elif not is_greeting and overlay.heard(now, sender):
                self._do(now, machine.add(now, sender))
            self._do(now, machine.receive(now, sender, message))

    def disconnected(self, now: float, peer: str) -> None:
        """Its process has ended, or the network did it: what cannot be connected to again within half a second has."""
        self.host.after(TRY_S, self._is_it_down, peer)

    def handle_timeout(self, now: float) -> None:
        """What has fallen due, of either machine."""
        self._do(now, self.machine.handle_timeout(now))
        due = self.overlay.next_deadline()
        if due is not None and due <= now:
            self._review(now)

    def next_deadline(self) -> float | None:
        """The earlier of both."""
        mine, other = self.machine.next_deadline(), self.overlay.next_deadline()
        return other if mine is None else mine if other is None else min(mine, other)

    def publish(self, now: float) -> None:
        """One message."""
        first = self.machine.own.expected
        topic_frame = TopicFrame(1, 1, first, 0, [TopicRecordGroup(7, [PAYLOAD])])
        data = SignedFrame(TREE_TOPIC + encode(topic_frame), SIGNATURE, topic_frame)
        self.forest.published(self.host.name, first)
        self._do(now, self.machine.publish(now, 1, len(data.published), data))

    def _is_it_down(self, peer: str) -> None:
        now = self.host.now
        if self.host.world.hosts[peer].process is None and self.overlay.down(now, peer):
            self._do(now, self.machine.remove(now, peer))

    def _review(self, now: float) -> None:
        changes = self.overlay.reconcile(now)
        for name in changes.drop:
            self._do(now, self.machine.remove(now, name))
        for name in changes.leave:
            self.forest.send(self.host, name, LeaveTree())
        for name in changes.greet:
            self._do(now, self.machine.add(now, name))

    def _do(self, now: float, effects: Iterable[TreeEffect]) -> None:
        forest = self.forest
        for effect in effects:
            kind = type(effect)
            if kind is SendTo:
                forest.send(self.host, effect.neighbour, effect.message)  # type: ignore[union-attr]  # it is a SendTo
            elif isinstance(effect, DeliverBroadcast):
                frame = effect.frame
                forest.delivered(frame.origin, frame.first, self.machine.trees.known(frame.origin, 1))
            elif isinstance(effect, LostBroadcasts):
                forest.lost += effect.count


class Forest:
    """All nodes, and what is counted."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.world = World(seed, conditions=Conditions(Delay.fixed(0.001)))
        self.random = self.world.random("forest")
        self.names = [f"node-{number:05}" for number in range(nodes)]
        self.rings = Rings(self.names)
        self.lost = 0
        self.sent_bytes = {"frames": 0, "announcements": 0}
        self.sent = {"frames": 0, "announcements": 0}
        self.hops: list[int] = []  # of each delivery
        self.published_at: dict[tuple[str, int], float] = {}
        self.deliveries: dict[tuple[str, int], int] = {}  # how many nodes have it
        self.last_at: dict[tuple[str, int], float] = {}  # when it was last delivered somewhere
        self._sizes: dict[int, tuple[Any, int]] = {}
        self._delays = _palette(self.random)
        self._described: dict[tuple[str, str], None] = {}

    def grow(self, settle_s: float) -> None:
        """Start all nodes, and let them find each other."""
        for name in self.names:
            self.world.add(name, lambda host: TreeNode(host, self))
        for host in self.world.hosts.values():
            host.start()
        gc.collect()
        gc.freeze()  # a simulation makes no cycles worth looking for
        self.world.run_for(settle_s)

    def node(self, name: str) -> TreeNode | None:
        """The process there, if it lives."""
        process = self.world.hosts[name].process
        return process if isinstance(process, TreeNode) else None

    def publish(self, name: str) -> None:
        """That node publishes one message, if it lives."""
        host = self.world.hosts[name]
        if isinstance(host.process, TreeNode):
            host.call(host.process.publish)

    def duplicates(self) -> int:
        """Copies that came second."""
        nodes = (self.node(name) for name in self.names)
        return sum(node.machine.dropped_duplicates for node in nodes if node is not None)

    # -- what nodes do -------------------------------------------------------------------------------------------------

    def send(self, source: Host, target: str, message: Any) -> None:
        """Over a link with a delay of its own."""
        if (source.name, target) not in self._described:
            self._described[source.name, target] = None
            self.world.network.describe(source.name, target, self.random.choice(self._delays))
        kind = "frames" if type(message) is Gossip else "announcements"
        size = self._size_of(message)
        self.sent[kind] += 1
        self.sent_bytes[kind] += size
        source.send(target, message, size)

    def published(self, origin: str, first: int) -> None:
        """It was."""
        self.published_at[origin, first] = self.last_at[origin, first] = self.world.now
        self.deliveries[origin, first] = 1

    def delivered(self, origin: str, first: int, stream: Any) -> None:
        """To one more node."""
        self.deliveries[origin, first] += 1
        self.last_at[origin, first] = self.world.now
        self.hops.append(stream.hops)

    def _size_of(self, message: Any) -> int:
        """A message that goes to several is encoded once."""
        known = self._sizes.get(id(message))
        if known is None or known[0] is not message:
            while len(self._sizes) >= PALETTE:
                del self._sizes[next(iter(self._sizes))]
            known = self._sizes[id(message)] = (message, len(encode_tree(message)))
        return known[1]


def _palette(chance: random.Random) -> list[Conditions]:
    delays = [chance.uniform(*DELAYS_S) for _ in range(PALETTE)]
    return [Conditions(Delay.uniform(0.9 * delay, 1.1 * delay)) for delay in delays]


PUBLISHERS: Final = 3
WARM_UP: Final = 10  # messages of each: in this time the tree grows and is made shorter
CRASH_SHARE: Final = 0.8
WATCH_S: Final = 15.0
PAUSE_S: Final = 0.5  # between two messages of a publisher then
LATE_S: Final = 0.2  # a message that takes so long to somebody has not come down a tree
HOPS: Final = {1000: 9.0, 10_000: 12.0}
GOALS: Final = (
    *(Goal(f"steady/{nodes}", "delivered_percent", "", at_least=100.0) for nodes in HOPS),
    *(Goal(f"steady/{nodes}", "extra_copies_per_node", "", at_most=0.1) for nodes in HOPS),
    *(Goal(f"steady/{nodes}", "hops_max", "", at_most=hops) for nodes, hops in HOPS.items()),
    *(Goal(f"crash/{nodes}", "delivered_percent", "", at_least=100.0) for nodes in HOPS),
    *(Goal(f"crash/{nodes}", "whole_again_s", "", at_most=10.0) for nodes in HOPS),
)

Case = Callable[[int, int, float], Measured]


def steady(nodes: int, seed: int, scale: float) -> Measured:
    """Trees that have grown."""
    forest = Forest(nodes, seed)
    forest.grow(3.0)
    publishers = forest.random.sample(forest.names, PUBLISHERS)
    _publish_in_turn(forest, publishers, WARM_UP)
    growing_copies = forest.duplicates()
    before = len(forest.published_at)
    forest.hops.clear()
    forest.sent_bytes.update(dict.fromkeys(forest.sent_bytes, 0))
    forest.sent.update(dict.fromkeys(forest.sent, 0))
    count = _publish_in_turn(forest, publishers, max(2, int(20 * scale)))
    messages = list(forest.published_at)[before:]
    times = sorted(forest.last_at[key] - forest.published_at[key] for key in messages)
    hops = sorted(forest.hops)
    return {
        "delivered_percent": 100.0 * sum(forest.deliveries[key] for key in messages) / (count * nodes),
        "extra_copies_per_node": (forest.duplicates() - growing_copies) / (count * nodes),
        "extra_copies_per_node_growing": growing_copies / (before * nodes),
        "hops_max": float(hops[-1]),
        "hops_p99": float(hops[int(0.99 * len(hops))]),
        "hops_mean": sum(hops) / len(hops),
        "to_the_last_p50_s": times[len(times) // 2],
        "to_the_last_max_s": times[-1],
        "frame_bytes_per_node": forest.sent_bytes["frames"] / count / nodes,
        "announcement_bytes_per_node": forest.sent_bytes["announcements"] / count / nodes,
        "announcements_per_node": forest.sent["announcements"] / count / nodes,
        "lost": float(forest.lost),
    }


def _publish_in_turn(forest: Forest, publishers: list[str], rounds: int) -> int:
    for _ in range(rounds):
        for name in publishers:
            forest.publish(name)
            forest.world.run_for(0.3)
    forest.world.run_for(2.0)
    return rounds * len(publishers)


def crash(nodes: int, seed: int, _scale: float) -> Measured:
    """Most nodes die at once. The membership does not help: the dead stay on the rings all the time."""
    forest = Forest(nodes, seed)
    forest.grow(3.0)
    victims = forest.random.sample(forest.names, int(CRASH_SHARE * nodes))
    dead = frozenset(victims)
    survivors = [name for name in forest.names if name not in dead]
    publishers = forest.random.sample(survivors, PUBLISHERS)
    _publish_in_turn(forest, publishers, WARM_UP)
    for name in victims:
        forest.world.hosts[name].kill()
    since, first = forest.world.now, len(forest.published_at)
    for _ in range(int(WATCH_S / PAUSE_S)):
        for name in publishers:
            forest.publish(name)
        forest.world.run_for(PAUSE_S)
    forest.world.run_for(2.0)
    messages = list(forest.published_at)[first:]
    late = [key for key in messages if forest.last_at[key] - forest.published_at[key] > LATE_S]
    reached = sum(forest.deliveries[key] for key in messages)
    return {
        "survivors": float(len(survivors)),
        "delivered_percent": 100.0 * reached / (len(messages) * len(survivors)),
        "whole_again_s": max((forest.last_at[key] - since for key in late), default=0.0),
        "late_messages": float(len(late)),
        "lost": float(forest.lost),
    }


CASES: Mapping[str, Case] = {"steady": steady, "crash": crash}


def main(argv: list[str]) -> int:
    """Run the cases asked for."""
    parser = benchmark_parser(__doc__ or "")
    parser.add_argument("--nodes", type=at_least(15), default=1000, help="default: 1000")
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for name, case in CASES.items():
        if results.wants(name):
            seeds = iter(range(1, options.runs + 1))
            contender = _contender(case, options.nodes, seeds, options.scale)
            run_interleaved(results, f"{name}/{options.nodes}", [contender], options.runs)
    return results.finish()


def _contender(case: Case, nodes: int, seeds: Iterator[int], scale: float) -> Contender:
    def measure() -> Measured:
        return case(nodes, next(seeds), scale)

    return Contender("zmesh", "simulated", measure)


if __name__ == "__main__":
    run_script(main)
