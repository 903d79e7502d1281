"""One machine of ``test_upgrade.py``, which runs this program with the last release and with today's zmesh.

The arguments are a folder that all machines share, and the node's settings as JSON. Each line of input is a JSON list
of a method of ``Machine`` and its arguments, and each line of output is a result. SIGTERM stops the node.

Jobs and handlers stay unfinished until the file ``finish`` exists, so each upgrade interrupts them. Whatever they do is
a line in the file ``effects``.
"""

import asyncio
import json
import logging
import sys
from pathlib import Path

import zmesh

INBOXES = {"founder": 101, "second": 102, "third": 103}
POLL_S = 0.1
# No stall of a loaded computer counts as a failure. A machine that is alone waits ``least_wait_s`` for the others.
TIMINGS = zmesh.Timings(suspect_after_s=20.0, dead_after_s=30.0, least_wait_s=8.0)


def shared_file(name: str) -> Path:
    return Path(sys.argv[1], name)


def record(effect: str) -> None:
    with shared_file("effects").open("a") as file:
        print(effect, file=file)


async def wait_for_finish() -> None:
    while not shared_file("finish").exists():  # noqa: ASYNC110 - another process creates the file
        await asyncio.sleep(POLL_S)


async def reserve(name: str) -> None:
    record(f"reserved {name}")


async def pack(name: str) -> None:
    record(f"packing {name}")
    await wait_for_finish()


@zmesh.function(durable=True)
async def order(context: zmesh.Context, name: str) -> str:
    await context.step(reserve, name)
    await context.step(pack, name)
    return name


@zmesh.function(durable=True)
async def report(name: str) -> str:
    """No machine serves this function before the end, so its jobs stay queued."""
    return name


JOBS = {"order": order, "report": report}


async def handle(text: str) -> None:
    await wait_for_finish()
    record(f"handled {text}")


async def handle_message(message: zmesh.AgentMessage) -> None:
    await handle(message.payload.decode())


class Machine:
    def __init__(self, network: zmesh.AgentNetwork, sender: zmesh.Agent) -> None:
        self._network = network
        self._sender = sender
        self._lock = None

    async def receive_messages(self) -> None:
        name = self._network.node_id

        @zmesh.subscriber(f"orders.{name}", queue="billing", durable=True)
        async def bill(text: str) -> None:
            await handle(text)

        await self._network.register_agent(INBOXES[name], [f"inbox-{name}"], handle_message)
        await self._network.serve(bill)

    async def serve_jobs(self, function: str) -> None:
        await self._network.serve(JOBS[function])

    async def invite(self, is_ephemeral: bool) -> str:
        return self._network.invite(ephemeral=is_ephemeral)

    async def members(self) -> list[str]:
        nodes = self._network.registry.nodes()
        return sorted(node.node_id for node in nodes if node.status is zmesh.NodeStatus.ACTIVE)

    async def voters(self) -> list[str]:
        return sorted(voter.node_id for voter in (await self._network.state.strong_status()).voters)

    async def incidents(self) -> list[tuple[str, str]]:
        return [(each.kind, each.reason) for each in self._network.past_incidents()]

    async def problems(self) -> list[tuple[str, str]]:
        return [(each.kind, each.reason) for each in self._network.problems()]

    async def recover_store(self) -> str:
        """Return why the recovery is refused."""
        try:
            await self._network.recover_store()
        except zmesh.UsageError as error:
            return str(error)
        return ""

    async def dead_letters(self) -> list[str]:
        return [each.error for each in await self._network.dead_letters()]

    async def put(self, level: str, key: str, value: str, timeout_s: float) -> None:
        state = self._network.state
        await state.put(key, value.encode(), consistency=zmesh.ConsistencyLevel[level], timeout_s=timeout_s)
        if level == "EVENTUAL":
            await state.flushed()

    async def get(self, level: str, key: str, timeout_s: float) -> str:
        value = await self._network.state.get(key, consistency=zmesh.ConsistencyLevel[level], timeout_s=timeout_s)
        return value.data.decode() if value else ""

    async def spawn(self, function: str, name: str, timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s):
            await self._network.remote(JOBS[function]).spawn_as(name, name)

    async def result(self, function: str, name: str) -> str:
        return await self._network.remote(JOBS[function]).job(name).result()

    async def send(self, way: str, to: str, text: str) -> None:
        if way == "group":
            await self._network.topic(f"orders.{to}", str).publish(text, durable=True)
        elif way == "capability":
            await self._sender.send(zmesh.Capability(f"inbox-{to}"), text.encode(), durable=True)
        else:
            await self._sender.send(INBOXES[to], text.encode(), durable=True)

    async def lock(self, ttl_s: float, timeout_s: float) -> int:
        """Take the lock, and return its fencing token."""
        lock = self._network.coordinator.lock("printer", ttl_s=ttl_s, timeout_s=timeout_s)
        self._lock = await lock.acquire()
        return lock.fencing_token

    async def unlock(self) -> None:
        await self._lock.release()

    async def holds_lock(self) -> bool:
        return self._lock is not None and self._lock.is_held


async def answer(machine: Machine, number: int, method: str, *arguments: object) -> None:
    try:
        outcome = {"result": await getattr(machine, method)(*arguments)}
    except Exception as error:  # noqa: BLE001 - the test decides which errors it expects
        outcome = {"error": type(error).__name__, "reason": str(error)}
    print(json.dumps([number, outcome]), flush=True)


async def main(settings: dict) -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    config = zmesh.NetworkConfig(timings=TIMINGS, grace_period_s=0.1, mdns=False, **settings)
    async with zmesh.AgentNetwork(config) as network, asyncio.TaskGroup() as calls:
        machine = Machine(network, await network.register_agent())
        if network.node_id in INBOXES:
            await machine.receive_messages()
        print(json.dumps([zmesh.__version__, network.info().addresses]), flush=True)
        async for line in commands:
            calls.create_task(answer(machine, *json.loads(line)))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    zmesh.run(main(json.loads(sys.argv[2])))
