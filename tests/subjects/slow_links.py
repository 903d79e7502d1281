"""Whole nodes that move bulk data of every kind over links of 2 to 8 Mbit/s, and send urgent requests meanwhile.

An urgent request must be answered within ``URGENT_S``, also while the bandwidth changes. Bulk data must arrive intact,
once and in order, and all transfers must end after the faults.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress
from math import inf
from typing import ClassVar, Final

from zmesh import Agent, AgentMessage, MessagePriority
from zmesh.errors import PeerError, UnknownAgent
from zmesh.testing import Draw, Fault, Place, Rule, Settings, Subject, names_of, program

SENDER, SINK, CONTROL = range(100, 400, 100)  # agent ids: the number of the host is added
BYTES_PER_S: Final = (250_000.0, 1_000_000.0)
# Both directions are busy, and each may share its bandwidth with a publish socket. Without congestion control, a full
# window takes 4 to 16 s.
URGENT_S: Final = 2.5
BACKLOG_S: Final = 40.0  # a sender may fill the credit of a peer that is silent, and that has to drain
SIZES: Final = (200, 5_000, 20_000, 100_000, 600_000, 1_500_000)
TRANSFER_BYTES: Final = 1_500_000
MAX_MESSAGES: Final = 300  # of one transfer
START_S: Final = 2.0
PATIENCE_S: Final = 300.0


def content(size: int) -> bytes:
    """A chunk at a wrong offset changes it, because its period is a prime."""
    return (bytes(range(251)) * (size // 251 + 1))[:size]


class SlowLinksSubject(Subject):
    """Three nodes."""

    settings: ClassVar[Settings] = Settings(
        "slow-links",
        nodes=3,
        fault_s=20.0,
        settle_s=90.0,
        faults_per_minute=12.0,
        max_loss=0.0,  # a lost packet stalls its connection for 200 ms, which no sender can prevent
        draws=(
            Draw("throttle", 1, (2.0, 10.0), BYTES_PER_S),
            Draw("throttle", -1, (2.0, 10.0), BYTES_PER_S),
            Draw("disconnect", 2),
            Draw("pause", 1, (0.05, 2.0)),
        ),
    )

    def build(self) -> None:
        self._is_calm = False
        self._busy: set[str] = set()
        self._excused: list[tuple[float, float]] = []  # periods in which an urgent request may be slow
        self._last: dict[tuple[int, int | None, str], int] = defaultdict(int)  # the serial number, by sequence
        self._serial = 0
        self._urgent_answers = 0
        rate = self.world.random("bandwidth").uniform(*BYTES_PER_S)
        self.world.network.apply(Rule(bytes_per_s=rate))
        for host in [self.world.add(name, program(self._main)) for name in names_of(self.scenario.nodes)]:
            host.start()

    def endures(self, fault: Fault) -> bool:
        if fault.kind == "pause":
            self._excused.append((fault.at, fault.at + fault.for_s + (BACKLOG_S if fault.for_s > 0.5 else 0.0)))
        elif fault.kind == "disconnect":
            self._excused.append((fault.at, fault.at + 0.5))
        return True

    def complaints(self) -> list[str]:
        self._is_calm = True
        stalled = [f"a transfer of {name} is stalled" for name in sorted(self._busy)]
        return stalled if self._urgent_answers else ["no urgent request was answered"]

    async def _main(self, place: Place) -> None:
        number = self.world.host(place.name).number
        async with place.network as network:
            agent = await network.register_agent(SENDER + number)
            await (await network.register_agent(SINK + number, handler=self._handle)).join_group(f"bulk.{number}")
            await network.register_agent(CONTROL + number, handler=lambda _message: b"ok")
            await asyncio.sleep(START_S)
            others = [other for other in range(self.scenario.nodes) if other != number]
            self._busy.add(place.name)
            await asyncio.gather(self._transfer(place, agent, others), self._ask_urgently(place, agent, others))
            await asyncio.sleep(inf)

    def _handle(self, message: AgentMessage) -> bytes | AsyncIterator[bytes] | None:
        head, _, body = bytes(message.payload).partition(b"\n")
        kind, serial, size, count = head.decode().split()
        if kind == "download":
            return content(int(size))
        if kind == "stream":
            return _items(int(size), int(count))
        sequence = (message.from_agent, message.to_agent, kind)
        self._check(body == content(int(size)), "a message was damaged")
        self._check(int(serial) > self._last[sequence], f"a message of the kind {kind} arrived twice or out of order")
        self._last[sequence] = int(serial)
        return None

    def _check(self, condition: bool, what: str) -> None:
        if not condition:
            self.world.fail(None, what)

    async def _transfer(self, place: Place, agent: Agent, others: list[int]) -> None:
        rng = place.random("transfers")
        while not self._is_calm:
            with suppress(PeerError, UnknownAgent):
                await self._transfer_once(agent, rng.choice(others), rng)
            await asyncio.sleep(rng.choice((0.01, 0.01, 5.0)))
        self._busy.remove(place.name)

    async def _transfer_once(self, agent: Agent, to: int, rng: random.Random) -> None:
        kind = rng.choice(("send", "concurrent", "durable", "publish", "download", "stream"))
        size = rng.choice(SIZES[:-1] if kind == "durable" else SIZES)  # a durable message has at most 1 MiB
        count = min(TRANSFER_BYTES // size, MAX_MESSAGES)
        if kind == "download":
            asked = f"download 0 {size} 0\n".encode()
            replies = await asyncio.gather(
                *(agent.request(SINK + to, asked, timeout_s=PATIENCE_S) for _ in range(count))
            )
            self._check(all(reply.payload == content(size) for reply in replies), "a reply was damaged")
        elif kind == "stream":
            asked = f"stream 0 {size} {count}\n".encode()
            items = [item async for item in agent.stream(SINK + to, asked, timeout_s=PATIENCE_S, idle_timeout_s=None)]
            self._check(items == [content(size)] * count, "a stream was damaged")
        elif kind == "concurrent":
            payloads = [self._payload(kind, rng.choice(SIZES[:-1])) for _ in range(8)]
            for receipt in await asyncio.gather(*(agent.send(SINK + to, payload) for payload in payloads)):
                await receipt.delivered(PATIENCE_S)
        elif kind == "publish":
            for _ in range(count):
                await agent.publish(f"bulk.{to}", self._payload(f"publish-{to}", size))
            await asyncio.sleep(count * size / BYTES_PER_S[0])  # a publisher has no receipt for a lagging subscriber
        else:
            for _ in range(count):
                receipt = await agent.send(SINK + to, self._payload(kind, size), durable=kind == "durable")
            await receipt.delivered(PATIENCE_S)

    def _payload(self, kind: str, size: int) -> bytes:
        self._serial += 1
        return f"{kind} {self._serial} {size} 0\n".encode() + content(size)

    async def _ask_urgently(self, place: Place, agent: Agent, others: list[int]) -> None:
        rng = place.random("urgent requests")
        while not self._is_calm:
            await asyncio.sleep(rng.uniform(0.1, 0.6))
            began = self.world.now
            with suppress(PeerError, UnknownAgent):
                await agent.request(CONTROL + rng.choice(others), priority=MessagePriority.CRITICAL, timeout_s=60)
                self._urgent_answers += 1
            ended = self.world.now
            is_excused = any(start < ended and began < end for start, end in self._excused)
            self._check(is_excused or ended - began < URGENT_S, f"an urgent request took {ended - began:.1f} s")


async def _items(size: int, count: int) -> AsyncIterator[bytes]:
    for _ in range(count):
        yield content(size)
