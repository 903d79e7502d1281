"""Measures the delivery ratio, latency and traffic of broadcast trees in large simulated meshes.

Run: ``python perf/broadcast.py --case steady --nodes 1000``.

- ``steady``: three nodes publish 64 B messages in turn, after their trees have formed.
- ``crash``: 80% of the nodes are killed at once, and three survivors keep publishing.

Runs are deterministic, and use the seeds from 1 to ``--runs``. Each link has its own delay of 0.2 to 2 ms. Computation
takes no simulated time.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from harness import runner
from harness.runner import Contender, Goal, Measured, Results, run_script, seeded

from zmesh.base.version import PROTOCOL_VERSION
from zmesh.messaging.protocol.frames import TopicRecordGroup, VersionedTopicFrame, encode
from zmesh.messaging.protocol.trees.codec import TREE_TOPIC, LeaveTree, SignedFrame, encode_tree
from zmesh.messaging.protocol.trees.overlay import TRY_S, Overlay, Rings
from zmesh.messaging.protocol.trees.plumtree import (
    GREETINGS,
    DeliverBroadcast,
    Gossip,
    LostBroadcasts,
    Plumtree,
    Positions,
    SendTo,
    TreeEffect,
)
from zmesh.testing import Conditions, Delay, Host, Process, World

# -- the simulated mesh ------------------------------------------------------------------------------------------------

# The simulated nodes run the same state machines as real nodes. ``Overlay`` chooses a node's neighbours, and
# ``Plumtree`` builds the broadcast trees over them. Links preserve order, and lose nothing while both ends are alive.
# Traffic is counted by each message's encoded size.

PAYLOAD: Final = bytes(64)
# Each link gets a random base delay from this range. Each message's delay is within 10% of that base.
DELAYS_S: Final = (0.0002, 0.002)
DISTINCT_DELAYS: Final = 64
SIGNATURE: Final = bytes(64)


class TreeNode(Process):
    """A simulated node that takes part in the broadcast trees."""

    def __init__(self, host: Host, mesh: TreeMesh) -> None:
        super().__init__(host)
        self.mesh = mesh
        self.machine = Plumtree(host.name, 1)
        self.overlay = Overlay(host.name, mesh.rings)

    def start(self, now: float) -> None:
        self._update_neighbours(now)

    def receive(self, now: float, sender: str, message: Any) -> None:
        """Handle a message in the same way as ``zmesh.messaging.groups.broadcast_trees``."""
        machine, overlay = self.machine, self.overlay
        if type(message) is LeaveTree:
            if overlay.left(now, sender):
                self._apply(now, machine.remove(now, sender))
        else:
            is_greeting = type(message) is Positions and message.kind in GREETINGS
            if is_greeting and overlay.greeted(now, sender):
                self._apply(now, machine.add(now, sender, is_greeting=False))
            elif not is_greeting and overlay.heard(now, sender):
                self._apply(now, machine.add(now, sender))
            self._apply(now, machine.receive(now, sender, message))

    def disconnected(self, now: float, peer: str) -> None:
        """Check after ``TRY_S`` whether the peer has died, or only the connection broke."""
        self.host.after(TRY_S, self._remove_if_dead, peer)

    def handle_timeout(self, now: float) -> None:
        self._apply(now, self.machine.handle_timeout(now))
        due = self.overlay.next_deadline()
        if due is not None and due <= now:
            self._update_neighbours(now)

    def next_deadline(self) -> float | None:
        mine, other = self.machine.next_deadline(), self.overlay.next_deadline()
        return other if mine is None else mine if other is None else min(mine, other)

    def publish(self, now: float) -> None:
        first = self.machine.own.expected
        topic_frame = VersionedTopicFrame(PROTOCOL_VERSION, 1, first, 0, [TopicRecordGroup(7, [PAYLOAD])])
        data = SignedFrame(TREE_TOPIC + encode(topic_frame), SIGNATURE, topic_frame)
        self.mesh.times[self.host.name, first] = [self.mesh.world.now]
        self._apply(now, self.machine.publish(now, 1, len(data.published), data))

    def _remove_if_dead(self, peer: str) -> None:
        now = self.host.now
        if self.host.world.hosts[peer].process is None and self.overlay.down(now, peer):
            self._apply(now, self.machine.remove(now, peer))

    def _update_neighbours(self, now: float) -> None:
        changes = self.overlay.reconcile(now)
        for name in changes.drop:
            self._apply(now, self.machine.remove(now, name))
        for name in changes.leave:
            self.mesh.send(self.host, name, LeaveTree())
        for name in changes.greet:
            self._apply(now, self.machine.add(now, name))

    def _apply(self, now: float, effects: Iterable[TreeEffect]) -> None:
        mesh = self.mesh
        for effect in effects:
            if isinstance(effect, SendTo):
                mesh.send(self.host, effect.neighbour, effect.message)
            elif isinstance(effect, DeliverBroadcast):
                mesh.times[effect.frame.origin, effect.frame.first].append(mesh.world.now)
                stream: Any = self.machine.trees.known(effect.frame.origin, 1)
                mesh.hops.append(stream.hops)
            elif isinstance(effect, LostBroadcasts):
                mesh.lost += effect.count


class TreeMesh:
    """A simulated mesh whose nodes have found each other, with counters for its traffic and deliveries."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.world = World(seed, conditions=Conditions(Delay.fixed(0.001)))
        self.random = self.world.random("forest")
        self.names = [f"node-{number:05}" for number in range(nodes)]
        self.rings = Rings(self.names)
        self.lost = 0
        self.sent_bytes = Counter[str]()
        self.sent = Counter[str]()
        self.hops: list[int] = []  # of each delivery
        # This has the time of each message's publication, followed by the times of its deliveries.
        self.times: dict[tuple[str, int], list[float]] = {}
        delays = [self.random.uniform(*DELAYS_S) for _ in range(DISTINCT_DELAYS)]
        self._delays = [Conditions(Delay.uniform(0.9 * delay, 1.1 * delay)) for delay in delays]
        self._described: dict[tuple[str, str], None] = {}
        for name in self.names:
            self.world.add(name, lambda host: TreeNode(host, self))
        for host in self.world.hosts.values():
            host.start()
        gc.collect()
        # Exclude the mesh's many long-lived objects from garbage collection.
        gc.freeze()
        self.world.run_for(3.0)

    def publish_in_turn(self, publishers: list[str], rounds: int) -> list[list[float]]:
        """Let each publisher send one message per round. Return the ``times`` of those messages."""
        first = len(self.times)
        for name in publishers * rounds:
            self.publish(name)
            self.world.run_for(0.3)
        self.world.run_for(2.0)
        return list(self.times.values())[first:]

    def publish(self, name: str) -> None:
        host = self.world.hosts[name]
        assert isinstance(host.process, TreeNode)
        host.call(host.process.publish)

    def duplicates(self) -> int:
        """Return the number of duplicate messages that the live nodes have dropped."""
        nodes = (host.process for host in self.world.hosts.values())
        return sum(node.machine.dropped_duplicates for node in nodes if isinstance(node, TreeNode))

    def send(self, source: Host, target: str, message: Any) -> None:
        """Send and count a message. A link gets its random delay when it is first used."""
        if (source.name, target) not in self._described:
            self._described[source.name, target] = None
            self.world.network.describe(source.name, target, self.random.choice(self._delays))
        kind = "frames" if type(message) is Gossip else "announcements"
        size = len(encode_tree(message))
        self.sent[kind] += 1
        self.sent_bytes[kind] += size
        source.send(target, message, size)


PUBLISHERS: Final = 3
# Each publisher sends this many messages before the measurement, so that its broadcast tree can form.
WARM_UP: Final = 10
CRASH_SHARE: Final = 0.8
WATCH_S: Final = 15.0
# After the crash, each publisher sends a message at this interval.
PAUSE_S: Final = 0.5
# A message counts as late if any node waits longer than this for it. Late messages indicate a broken broadcast tree.
LATE_S: Final = 0.2
HOPS: Final = {1000: 9.0, 10_000: 12.0}
GOALS: Final = (
    *(Goal(f"steady/{nodes}", "delivered_percent", "", at_least=100.0) for nodes in HOPS),
    *(Goal(f"steady/{nodes}", "extra_copies_per_node", "", at_most=0.1) for nodes in HOPS),
    *(Goal(f"steady/{nodes}", "hops_max", "", at_most=hops) for nodes, hops in HOPS.items()),
    *(Goal(f"crash/{nodes}", "delivered_percent", "", at_least=100.0) for nodes in HOPS),
    *(Goal(f"crash/{nodes}", "whole_again_s", "", at_most=10.0) for nodes in HOPS),
)


def steady(nodes: int, scale: float, seed: int) -> Measured:
    """Measure broadcasts after the broadcast trees have formed."""
    mesh = TreeMesh(nodes, seed)
    publishers = mesh.random.sample(mesh.names, PUBLISHERS)
    before = len(mesh.publish_in_turn(publishers, WARM_UP))
    growing_copies = mesh.duplicates()
    for counts in (mesh.hops, mesh.sent_bytes, mesh.sent):
        counts.clear()
    messages = mesh.publish_in_turn(publishers, max(2, int(20 * scale)))
    count = len(messages)
    times = sorted(each[-1] - each[0] for each in messages)
    hops = sorted(mesh.hops)
    return {
        "delivered_percent": 100.0 * sum(map(len, messages)) / (count * nodes),
        "extra_copies_per_node": (mesh.duplicates() - growing_copies) / (count * nodes),
        "extra_copies_per_node_growing": growing_copies / (before * nodes),
        "hops_max": float(hops[-1]),
        "hops_p99": float(hops[int(0.99 * len(hops))]),
        "hops_mean": sum(hops) / len(hops),
        "to_the_last_p50_s": times[len(times) // 2],
        "to_the_last_max_s": times[-1],
        "frame_bytes_per_node": mesh.sent_bytes["frames"] / count / nodes,
        "announcement_bytes_per_node": mesh.sent_bytes["announcements"] / count / nodes,
        "announcements_per_node": mesh.sent["announcements"] / count / nodes,
        "lost": float(mesh.lost),
    }


def crash(nodes: int, _scale: float, seed: int) -> Measured:
    """Kill most nodes at once, and measure how the broadcast trees recover.

    The dead nodes stay in the membership list, so the survivors must detect the failures themselves.
    """
    mesh = TreeMesh(nodes, seed)
    victims = mesh.random.sample(mesh.names, int(CRASH_SHARE * nodes))
    dead = frozenset(victims)
    survivors = [name for name in mesh.names if name not in dead]
    publishers = mesh.random.sample(survivors, PUBLISHERS)
    mesh.publish_in_turn(publishers, WARM_UP)
    for name in victims:
        mesh.world.hosts[name].kill()
    since, first = mesh.world.now, len(mesh.times)
    for _ in range(int(WATCH_S / PAUSE_S)):
        for name in publishers:
            mesh.publish(name)
        mesh.world.run_for(PAUSE_S)
    mesh.world.run_for(2.0)
    messages = list(mesh.times.values())[first:]
    late = [each[-1] - since for each in messages if each[-1] - each[0] > LATE_S]
    return {
        "survivors": float(len(survivors)),
        "delivered_percent": 100.0 * sum(map(len, messages)) / (len(messages) * len(survivors)),
        "whole_again_s": max(late, default=0.0),
        "late_messages": float(len(late)),
        "lost": float(mesh.lost),
    }


def main(argv: list[str]) -> int:
    parser = runner.benchmark_parser(__doc__)
    runner.add_number(parser, "--nodes", 1000, "size of the mesh", least=15)
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for name, case in (("steady", steady), ("crash", crash)):
        if results.wants(name):
            measure = seeded(partial(case, options.nodes, options.scale))
            results.measure(f"{name}/{options.nodes}", [Contender("zmesh", "simulated", measure)])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
