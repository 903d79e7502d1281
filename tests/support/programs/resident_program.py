"""A node that does what it is told: ``python resident_program.py AGENT_ID SETTINGS``, with the settings as JSON.

Each line on standard input is a JSON list of a method of ``Orders`` and its arguments, and is answered by one line.
The program uses only the public API, so that a released version can run it. ``residents.py`` has the other side.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec

import zmesh

PATIENCE_S = 60.0
PAUSE_S = 0.02
TRY_S = 0.25  # for one request while a way is awaited
LARGE = bytes(range(256)) * 8192  # 2 MiB, which groups send over links
STREAM = b"stream"


async def until(attempt: Callable[[], Awaitable[object]]) -> None:
    """Repeat until the attempt returns something true."""
    while True:
        with contextlib.suppress(zmesh.NetworkError):
            if await attempt():
                return
        await asyncio.sleep(PAUSE_S)


async def count_to(number: int) -> AsyncIterator[bytes]:
    for each in range(number):
        yield b"%d" % each


class Orders:
    """The names of a node's groups and of its function end with the id of its agent."""

    def __init__(self, network: zmesh.AgentNetwork) -> None:
        self._network = network
        self._heard: set[str] = set()  # the words after "note"
        self._taken = 0  # messages of transfers
        self._transfer: asyncio.Future[Any] | None = None
        self._serial = itertools.count()
        self._flow: asyncio.Task[None] | None = None
        self._receipts: dict[str, Any] = {}
        self._stored: list[str] = []
        self._changes: list[str] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, agent_id: int) -> None:
        self._agent = await self._network.register_agent(agent_id, handler=self._handle)
        await self._agent.join_group(f"plain.{agent_id}")

    async def offer_everything(self) -> None:
        @zmesh.function(durable=True)
        def double(number: int) -> int:
            return 2 * number

        own = self._agent.agent_id
        await self._agent.join_group(f"queue.{own}", queue="workers")
        await self._agent.join_group(f"newest.{own}", newest=True)
        await self._network.serve(double, name=f"double_{own}")

    def _handle(self, message: zmesh.AgentMessage) -> Any:
        word, _, rest = bytes(message.payload[:100]).partition(b" ")
        if word == b"note":
            self._heard.add(rest.partition(b" ")[0].decode())
        elif word == b"heard?":
            return b"yes" if rest.decode() in self._heard else b""
        elif word == b"take":
            self._taken += 1
            return b""
        elif word == b"taken?":
            return b"%d" % self._taken
        elif word == b"give":
            return bytes(int(rest))
        elif word == b"value?":
            return self._read(rest.decode())
        return count_to(100) if word == STREAM else message.payload

    async def _read(self, key: str) -> bytes:
        found = await self._network.state.get(key)
        return b"" if found is None else found.data

    def _word(self) -> str:
        return f"{self._network.node_id}-{self._network.info().incarnation}-{next(self._serial)}"

    async def _answer(self, to: int, payload: bytes, timeout_s: float = PATIENCE_S) -> bytes:
        return bytes((await self._agent.request(to, payload, timeout_s=timeout_s)).payload)

    async def _arrives(self, to: int, send: Callable[[bytes], Awaitable[object]], *, tail: bytes = b"") -> None:
        """Send again until it is heard: a node that has just joined may not have subscribed yet."""
        word = self._word().encode()

        async def attempt() -> bytes:
            await send(b"note %b %b" % (word, tail))
            await asyncio.sleep(PAUSE_S)
            return await self._answer(to, b"heard? " + word)

        await until(attempt)

    # -- about the mesh ------------------------------------------------------------------------------------------------

    async def invite(self) -> str:
        return self._network.invite()

    async def revoke(self, node_id: str) -> None:
        await self._network.revoke(node_id, timeout_s=TRY_S)  # a node that loses its relay cannot confirm it

    async def addresses(self) -> tuple[str, ...]:
        return self._network.info().addresses

    async def members(self) -> dict[str, Any]:
        """Those that are up, by name."""
        nodes = self._network.registry.nodes(zmesh.NodeStatus.ACTIVE)
        return {node.node_id: msgspec.to_builtins(node) for node in nodes}

    async def incidents(self) -> list[tuple[str, str, str]]:
        return [(each.kind, each.source, each.reason) for each in self._network.past_incidents()]

    async def problems(self) -> list[tuple[str, str, str]]:
        return [(each.kind, each.source, each.reason) for each in self._network.problems()]

    async def voters(self) -> list[str]:
        return [each.node_id for each in (await self._network.state.strong_status()).voters]

    async def changes(self) -> list[str]:
        """The events of the registry since the first call."""

        async def watch() -> None:
            async for event in self._network.registry.watch():
                self._changes.append(f"{event.kind.value} {event.node.node_id}")

        if not self._tasks:
            self._tasks.append(asyncio.create_task(watch()))
            await asyncio.sleep(PAUSE_S)
            self._changes.clear()
        return self._changes

    # -- with another agent --------------------------------------------------------------------------------------------

    async def reach(self, to: int) -> float:
        """Wait until the agent answers. Returns the time, by a clock that all processes share."""
        answers = [asyncio.create_task(until(lambda: self._answer(to, b"hello", TRY_S)))]
        answers.append(asyncio.create_task(until(lambda: self._answer(to, b"hello"))))  # for a busy machine
        try:
            await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in answers:
                task.cancel()
        return time.monotonic()

    async def ask(self, to: int) -> None:
        """One request, which is not repeated."""
        assert await self._answer(to, b"hello") == b"hello"

    async def publish_once(self, to: int) -> str:
        """One message to the agent's group, which is not repeated. Returns the word that it will have heard."""
        word = self._word()
        await self._agent.publish(f"plain.{to}", f"note {word}".encode())
        return word

    async def has_heard(self, *words: str) -> bool:
        return self._heard.issuperset(words)

    async def talk(self, to: int) -> None:
        """Requests, a stream and a group: one use of each connection."""
        await until(lambda: self._echoes(to, LARGE))
        await until(lambda: self._streams(to))
        await self._arrives(to, lambda data: self._agent.publish(f"plain.{to}", data))

    async def use_everything(self, to: int) -> None:
        """Each kind of message, of state and of call, with an agent that has done ``offer_everything``."""
        agent, state, key = self._agent, self._network.state, self._word()
        await self.talk(to)
        for group in ("queue", "newest"):
            await self._arrives(to, lambda data, group=group: agent.publish(f"{group}.{to}", data))
        await self._arrives(to, lambda data: agent.publish(f"plain.{to}", data), tail=LARGE)
        await self._arrives(to, agent.broadcast)
        await (await agent.send(to, f"note {key}".encode(), durable=True)).handled(PATIENCE_S)
        await until(lambda: state.put(key, b"weak", consistency=zmesh.ConsistencyLevel.QUORUM))
        await until(lambda: self._answer(to, f"value? {key}".encode()))
        await until(lambda: state.strong(f"strong/{key}").put(b"strong"))
        await until(state.strong(f"strong/{key}").get)
        await until(lambda: self._runs_job(to, key))

    async def _echoes(self, to: int, payload: bytes) -> bool:
        assert await self._answer(to, payload) == payload
        return True

    async def _streams(self, to: int) -> bool:
        assert [int(item) async for item in self._agent.stream(to, STREAM)] == list(range(100))
        return True

    async def _runs_job(self, to: int, key: str) -> bool:
        assert await (await self._network.remote(f"double_{to}").spawn_as(key, number=21)).result() == 42
        return True

    async def start_flow(self, to: int) -> None:
        """Send plain and durable messages until ``end_flow``, whatever happens to the way."""

        async def flow() -> None:
            while True:
                plain, durable = self._word(), self._word()
                with contextlib.suppress(zmesh.NetworkError):
                    await self._agent.send(to, f"note {durable}".encode(), durable=True)
                    self._stored.append(durable)
                    self._receipts[plain] = await self._agent.send(to, f"note {plain}".encode())
                await asyncio.sleep(PAUSE_S)

        self._flow = asyncio.create_task(flow())

    async def end_flow(self) -> list[str]:
        """The words that must arrive: those of durable messages, and those that were acknowledged."""
        assert self._flow is not None

        async def has_flowed() -> bool:
            return any(receipt.is_delivered for receipt in self._receipts.values())

        await until(has_flowed)  # the first durable message may have waited for the disk until now
        assert not self._flow.done(), self._flow.exception()
        self._flow.cancel()
        acknowledged = [word for word, receipt in self._receipts.items() if receipt.is_delivered]
        return [*acknowledged, *self._stored]

    async def start_transfer(self, to: int, kind: str, count: int, size: int) -> None:
        """Begin an "upload", a "download" or to "publish", in ``count`` messages of ``size`` bytes."""
        payload = b"take " + bytes(size)

        async def send(one: Callable[[], Awaitable[object]]) -> None:
            for _ in range(count):
                await one()

        if kind == "download":
            self._transfer = asyncio.gather(*(self._answer(to, b"give %d" % size) for _ in range(count)))
        elif kind == "upload":
            self._transfer = asyncio.create_task(send(lambda: self._agent.send(to, payload)))
        else:
            self._transfer = asyncio.create_task(send(lambda: self._agent.publish(f"plain.{to}", payload)))

    async def sent_bytes(self) -> int:
        return self._network.statistics().bytes_sent

    async def overtake_upload(self, to: int, count: int, size: int) -> float:
        """Begin an upload, and send an urgent request as soon as that has to wait. Returns how many came before it."""
        await self.start_transfer(to, "upload", count, size)
        await asyncio.sleep(0)
        return (await self.ask_urgently(to))["taken"]

    async def ask_urgently(self, to: int) -> dict[str, float]:
        """A CRITICAL request: how long it took, and how many messages of transfers the agent had taken before it."""
        began = time.monotonic()
        answer = await self._agent.request(to, b"taken?", timeout_s=PATIENCE_S, priority=zmesh.MessagePriority.CRITICAL)
        return {"seconds": time.monotonic() - began, "taken": int(answer.payload)}

    async def time_requests(self, to: int, count: int, size: int) -> list[int]:
        """The nanoseconds of each, one at a time."""
        payload, times = bytes(size), []
        for _ in range(count):
            began = time.perf_counter_ns()
            await self._agent.request(to, payload)
            times.append(time.perf_counter_ns() - began)
        return times

    async def time_messages(self, to: int, count: int, size: int) -> float:
        """The seconds until the last one is acknowledged."""
        payload, began = bytes(size), time.perf_counter()
        for _ in range(count):
            receipt = await self._agent.send(to, payload)
        await receipt.delivered(PATIENCE_S)
        return time.perf_counter() - began


async def main(agent_id: int, settings: dict[str, Any]) -> None:
    began = time.monotonic()
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(**settings)) as network:
        orders = Orders(network)
        await orders.start(agent_id)
        print(json.dumps({"result": began}), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    answer = {"result": await getattr(orders, name)(*arguments)}
            except Exception as error:
                logging.exception("%s failed", name)
                answer = {"error": repr(error)}
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    zmesh.run(main(int(sys.argv[1]), json.loads(sys.argv[2])))
