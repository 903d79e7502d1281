"""What each program does, in a real process and in the simulator alike.

As a script, this file is one real program. It performs the operations on each line of its input, and ends normally when
the input ends. It imports nothing from the tests, so it also runs with a released zmesh.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import zmesh
from zmesh.node.network import node_of

LEVELS = ("EVENTUAL", "CAUSAL", "QUORUM", "STRONG")
# A handler takes this long, so that programs often stop with a backlog.
HANDLER_S = 0.15
# A topic has no retained value if none arrives in this time.
RETAINED_S = 1.5
TIMEOUT_S = 20.0
# With the default of ten attempts, each dead letter would delay its agent for two minutes.
DURABLE_ATTEMPTS = 2

# Takes the receiver, which is an agent's id or a queue's name, and the number of the message that it has handled.
Recorder = Callable[[str, int], None]


class Operation(NamedTuple):
    """A call of ``Application.read`` or ``Application.write``. Writing None deletes the key."""

    verb: str
    feature: str
    key: str = ""
    value: Any = None


class Outcome(NamedTuple):
    value: Any = None
    error: str = ""


class Application:
    """Performs operations on an ``AgentNetwork``, or on a client, which sends no durable messages."""

    def __init__(self, mesh: Any) -> None:
        self._mesh = mesh
        self._agent: Any = None

    async def serve(self, agent_id: int, queue: str, record: Recorder) -> None:
        """Register the agent, and join the durable queue group if ``queue`` is not empty."""

        async def handle_message(message: zmesh.AgentMessage) -> None:
            feature, number = message.payload.split()
            await asyncio.sleep(HANDLER_S)
            record(str(agent_id), int(number))
            if feature == b"letter":
                raise ValueError("this message must become a dead letter")

        async def handle_event(number: int) -> None:
            await asyncio.sleep(HANDLER_S)
            record(queue, number)

        self._agent = await self._mesh.register_agent(agent_id, handler=handle_message)
        if queue:
            await self._mesh.serve(zmesh.subscriber("orders", queue=queue, durable=True)(handle_event))

    async def perform(self, operations: Sequence[Operation]) -> list[Outcome]:
        """Perform the operations concurrently, so that none of them gives the node time to prepare for another."""
        return await asyncio.gather(*map(self._outcome_of, operations))

    async def _outcome_of(self, operation: Operation) -> Outcome:
        try:
            if operation.verb == "read":
                return Outcome(await self.read(operation.feature, operation.key))
            return Outcome(await self.write(operation.feature, operation.key, operation.value))
        except zmesh.NetworkError as error:
            return Outcome(error=f"{type(error).__name__}: {error}")

    async def read(self, feature: str, key: str) -> Any:
        """For letters, return the ids of all dead letters."""
        state = self._mesh.state
        match feature:
            case "counter":
                return await state.counter(key).value()
            case "set":
                return await state.set("tags").contains(key) or None
            case "retained":
                return await self._retained_value(key)
            case "letter":
                results, _ = await node_of(self._mesh).letters.ask("list", "", [], TIMEOUT_S)
                return [letter.message_id for result in results for letter in result.letters]
        stored = await state.get(f"{feature}/{key}", consistency=zmesh.ConsistencyLevel[feature])
        return None if stored is None else int(stored.data)

    async def _retained_value(self, key: str) -> int | None:
        async with self._mesh.topic(f"settings.{key}", int).subscribe(last_values=True) as events:
            try:
                return (await events.receive(RETAINED_S)).value
            except zmesh.RequestTimeout:
                return None

    async def write(self, feature: str, key: str, value: Any) -> int | str | None:
        """Return a lock's fencing token, or a message's id."""
        state = self._mesh.state
        match feature, value:
            case "counter", _:
                await state.counter(key).add()
            case "set", None:
                await state.set("tags").discard(key)
            case "set", _:
                await state.set("tags").add(key)
            case "retained", None:
                await self._mesh.topic(f"settings.{key}", int).clear_retained()
            case "retained", _:
                await self._mesh.topic(f"settings.{key}", int).publish(value, retain=True)
            case "lock", _:
                lock = self._mesh.coordinator.lock("door", timeout_s=TIMEOUT_S)
                async with lock:
                    return lock.fencing_token
            case "group", _:
                await self._mesh.topic("orders", int).publish(value, durable=True)
            case (("message" | "letter"), _):
                receipt = await self._agent.send(int(key), f"{feature} {value}".encode(), durable=True)
                return receipt.message_id
            case _, None:
                await state.delete(f"{feature}/{key}", consistency=zmesh.ConsistencyLevel[feature])
            case _:
                level = zmesh.ConsistencyLevel[feature]
                fields = {"state_id": f"{feature}/{key}", "agent_id": 1, "data": b"%d" % value}
                await state.sync(zmesh.DistributedState(**fields, consistency_level=level))
        return None


async def main(log: Path, agent_id: int, queue: str) -> None:
    """Without an agent id, the program is a client."""

    def record(receiver: str, number: int) -> None:
        with log.open("a") as file:
            file.write(f"{receiver} {number}\n")

    async with zmesh.AgentNetwork() if agent_id else zmesh.AsyncClient() as mesh:
        application = Application(mesh)
        if agent_id:
            await application.serve(agent_id, queue, record)
        print(json.dumps({"event": "banner", "node_id": mesh.node_id if agent_id else "a client"}), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            outcomes = await application.perform([Operation(*each) for each in json.loads(line)])
            print(json.dumps(outcomes), flush=True)


if __name__ == "__main__":
    zmesh.run(main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]))
