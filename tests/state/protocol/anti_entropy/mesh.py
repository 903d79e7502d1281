"""Machines that hear each other at once, commit at once, and whose messages are counted in bytes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings
from zmesh.state.protocol.anti_entropy.effects import Effect, SendShardMessage
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_codec import decode_anti_entropy, encode_anti_entropy
from zmesh.state.protocol.anti_entropy_messages import Message
from zmesh.state.protocol.crdt import SHARDS, Shard

Holders = Sequence[tuple[str, ...]]

DEFAULTS = AntiEntropySettings()


class Mesh:
    """``replicas`` of all shards; who is cut off hears nothing and is not heard."""

    def __init__(self, names: Iterable[str], replicas: Holders, settings: AntiEntropySettings = DEFAULTS) -> None:
        self.now = 0.0
        self.settings = settings
        self.replicas = replicas
        self.machines = {name: AntiEntropy(name, f"{name}~1", settings) for name in names}
        self.effects: dict[str, list[Effect]] = {name: [] for name in self.machines}  # all but messages
        self.sent: list[tuple[str, str, Message]] = []
        self.sent_bytes = 0
        self.is_committing = True
        self._cut: dict[str, None] = {}
        self._silent: dict[str, None] = {}
        self._under_way: deque[tuple[str, str, bytes]] = deque()
        self._paused: dict[str, list[tuple[str, str, bytes]]] = {}
        self.epoch = 0
        self.place(replicas)
        for name in self.machines:
            self.connect(name)

    def add_client(self, name: str) -> AntiEntropy:
        """One more, nothing of which outlives its process."""
        self.machines[name] = machine = AntiEntropy(name, f"{name}~1", self.settings, is_ephemeral=True)
        self.effects[name] = []
        self.do(name, machine.place(self.now, self.epoch, self.replicas))
        self.connect(name)
        return machine

    def remove(self, name: str) -> None:
        """It ends."""
        self.cut(name)
        del self.machines[name], self._cut[name]

    def shard(self, name: str, number: int) -> Shard:
        shard = self.machines[name].shard(number)
        assert shard is not None
        return shard

    def place(self, replicas: Holders, before: Holders = (), names: Iterable[str] = ()) -> None:
        self.epoch = self.epoch + 1
        self.replicas = replicas
        for name in names or self.machines:
            self.do(name, self.machines[name].place(self.now, self.epoch, replicas, before))

    def connect(self, name: str) -> None:
        """To all others, and they to it."""
        self._cut.pop(name, None)
        self._silent.pop(name, None)
        for other in self.machines:
            if other != name and other not in self._cut:
                self.do(name, self.machines[name].connected(self.now, other))
                self.do(other, self.machines[other].connected(self.now, name))

    def pause(self, name: str) -> None:
        """Make a node slow: it stays connected, and its messages wait until ``resume``."""
        self._paused[name] = []

    def resume(self, name: str) -> None:
        self._under_way += self._paused.pop(name)

    def waiting_for(self, name: str) -> list[Message]:
        """The messages that a paused node has yet to read."""
        return [decode_anti_entropy(data) for _, _, data in self._paused[name]]

    def silence(self, name: str) -> None:
        """Lose all that it says, until it connects again."""
        self._silent[name] = None

    def unsilence(self, name: str) -> None:
        del self._silent[name]

    def cut(self, name: str) -> None:
        """From all others, and they learn of it; what was under way is lost."""
        self._under_way = deque(said for said in self._under_way if name not in said[:2])
        self._cut[name] = None
        for other in self.machines:
            if other != name:
                self.do(name, self.machines[name].lost(self.now, other))
                self.do(other, self.machines[other].lost(self.now, name))

    def do(self, name: str, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if not isinstance(effect, SendShardMessage):
                self.effects[name].append(effect)
                continue
            data = encode_anti_entropy(self.machines[name].abbreviate(effect.node, effect.message))
            if not {name, effect.node} & self._cut.keys() and name not in self._silent:
                self.sent_bytes += len(data)
                self.sent.append((name, effect.node, effect.message))
                self._under_way.append((name, effect.node, data))

    def settle(self) -> None:
        """Until nothing more is said or to be committed, without time passing."""
        while self._under_way or self._commit():
            while self._under_way:
                sender, name, data = self._under_way.popleft()
                if name in self._paused:
                    self._paused[name].append((sender, name, data))
                    continue
                message = self.machines[name].expand(self.now, sender, decode_anti_entropy(data))
                self.do(name, self.machines[name].receive(self.now, sender, message))

    def run_for(self, seconds: float) -> None:
        """Let deadlines pass."""
        end = self.now + seconds
        self.settle()
        while (at := min(machine.next_deadline() for machine in self.machines.values())) <= end:
            self.now = max(at, self.now)
            for name, machine in self.machines.items():
                if machine.next_deadline() <= self.now:
                    self.do(name, machine.handle_timeout(self.now))
            self.settle()
        self.now = end

    def lose_messages(self) -> None:
        """Lose what is under way, while all connections stay."""
        self._under_way.clear()

    def _commit(self) -> bool:
        is_any = False
        for name, machine in self.machines.items() if self.is_committing else ():
            for number in machine.begin_commits():
                self.do(name, machine.committed(self.now, number))
                is_any = True
        return is_any


def everywhere(*names: str) -> Holders:
    """These hold all shards."""
    return [names] * SHARDS


def only(number: int, *names: str) -> Holders:
    """These hold one shard, and there are no others."""
    return [names if shard == number else () for shard in range(SHARDS)]
