"""A child process of the survey: a node, a client of zmesh, or a client of a rival."""

from __future__ import annotations

import asyncio
import cProfile
import itertools
import json
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import zmesh
from harness.launcher import START_S, Channel, Job
from harness.operations import agents, messages, state, topics, values
from harness.operations.case import SENDER, result
from harness.operations.gateway import GatewayClient
from harness.servers import library
from harness.whole_mesh import separate_machines

CASES: Final = {case.name: case for area in (messages, topics, state, values, agents) for case in area.cases()}
MACHINES: Final = 3
POLL_S: Final = 0.002
RETRY_S: Final = 0.2
# A setup's agents and subscriptions reach the other processes within this time.
SETTLE_S: Final = 0.5
FILL_AT_ONCE: Final = 100


class Side:
    """What the cases of one process share. The script calls the methods below "commands"."""

    # A node or a client of zmesh, and a node's own agent.
    mesh: Any
    agent: zmesh.Agent
    gateway: GatewayClient
    nats: Any
    jetstream: Any
    bucket: Any
    large_bucket: Any
    redis: Any

    def __init__(self, job: Job) -> None:
        self._job = job
        self.interface = ""
        self.handled = 0
        self.numbers = itertools.count()
        self._done: set[Hashable] = set()
        self._operations: dict[tuple[str, str], Callable[[], Any]] = {}
        self._clients: dict[str, Any] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._stack = AsyncExitStack()

    async def count(self, _message: object) -> None:
        self.handled += 1

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def enter(self, manager: Any) -> Any:
        """Enter a blocking or an async context manager, until the process ends."""
        if hasattr(manager, "__aenter__"):
            return await self._stack.enter_async_context(manager)
        return self._stack.enter_context(manager)

    async def fill(self, name: Hashable, count: int, put: Callable[[int], object]) -> None:
        """Call ``put`` with each number below ``count``, unless this process has done that under ``name``."""
        if name not in self._done:
            self._done.add(name)
            for numbers in itertools.batched(range(count), FILL_AT_ONCE, strict=False):
                await asyncio.gather(*(result(put(number)) for number in numbers))

    async def obey(self, channel: Channel) -> None:
        channel.tell(package=zmesh.__file__)
        while command := await channel.next_command():
            name, arguments = json.loads(command)
            channel.tell(result=await getattr(self, name)(*arguments))

    # -- commands ------------------------------------------------------------------------------------------------------

    async def invite(self) -> str:
        self.agent = await self.mesh.register_agent(SENDER, handler=self.count)
        return str(self.mesh.invite(machines=MACHINES - 1))

    async def converge(self) -> None:
        """Wait until all machines vote. Fails if there are further nodes, or they could use anything but TCP."""
        async with asyncio.timeout(START_S):
            await self.mesh.state.strong(self.mesh.node_id).put(b"")
            while len((await self.mesh.state.strong_status()).voters) < MACHINES:  # noqa: ASYNC110 - no event to await
                await asyncio.sleep(RETRY_S)
        assert len(self.mesh.registry.nodes()) == MACHINES
        assert {node.connection for node in self.mesh.registry.nodes()} <= {"", "tcp"}

    async def connect_to_nats(self) -> None:
        nats = library("nats-py", "nats")
        self.nats = await nats.connect(f"nats://{self._job.address}")
        async with asyncio.timeout(START_S):
            while not await self._create_buckets(nats):  # noqa: ASYNC110 - the servers are electing a leader
                await asyncio.sleep(RETRY_S)
        self.jetstream = self.nats.jetstream(timeout=30)
        self.bucket = await self.jetstream.key_value("state")
        self.large_bucket = await self.jetstream.key_value("large")

    async def _create_buckets(self, nats: Any) -> bool:
        try:
            for name in ("state", "large"):
                await self.nats.jetstream(timeout=2).create_key_value(bucket=name, replicas=MACHINES, direct=True)
        except nats.errors.Error:
            return False
        return True

    async def connect_to_redis(self) -> int:
        """Return the id of the server's process."""
        self.redis = library("redis-py", "redis.asyncio").from_url(f"redis://{self._job.address}", max_connections=1000)
        return int((await self.redis.info())["process_id"])

    async def set_up(self, name: str) -> int:
        """Become the other end of a case. Returns how many messages this process has handled so far."""
        setup = CASES[name].setups.get(self._job.pattern)
        if setup is not None and setup not in self._done:
            self._done.add(setup)
            await setup(self)
            await asyncio.sleep(SETTLE_S)
        return self.handled

    async def prepare(self, name: str, interface: str) -> None:
        self.interface = interface
        if interface in ("http", "websocket", "rust") and not hasattr(self, "gateway"):
            self.gateway = GatewayClient(Path(self._job.home, "default"), int(self._job.address))
            await self.gateway.open()
        if interface in ("async", "blocking"):
            if interface not in self._clients:
                self._clients[interface] = zmesh.AsyncClient() if interface == "async" else zmesh.connect()
            self.mesh = self._clients[interface]
        if (name, interface) not in self._operations:
            self._operations[name, interface] = await result(CASES[name].interfaces[interface](self))

    async def run(self, name: str, count: int, limit_s: float) -> int:
        """Repeat the prepared operation, but start none after ``limit_s``. Returns how many there were."""
        case = CASES[name]
        operation = self._operations[name, self.interface]
        deadline = time.monotonic() + limit_s
        done = 0

        async def repeat() -> None:
            nonlocal done
            while done < count and (not done or time.monotonic() < deadline):
                done += 1
                if hasattr(value := operation(), "__await__"):
                    await value
                if case.pause_s or (case.yield_every and done % case.yield_every == 0):
                    await asyncio.sleep(case.pause_s)

        await asyncio.gather(*(repeat() for _ in range(case.at_once)))
        assert self.interface not in self._clients or ", joined" not in repr(self.mesh), "the client is not attached"
        return done

    async def wait_until_handled(self, count: int) -> None:
        while self.handled < count:  # noqa: ASYNC110 - an event would add to the cost of each message
            await asyncio.sleep(POLL_S)

    async def subprocess_cpu_s(self) -> float:
        return self.gateway.rust_cpu_s() if hasattr(self, "gateway") else 0.0

    async def start_profile(self) -> None:
        # cProfile sees the calls of all threads, so it needs a clock that they share.
        self._profile = cProfile.Profile(time.process_time_ns, 1e-9)
        self._profile.enable()

    async def save_profile(self, prefix: str) -> None:
        self._profile.dump_stats(f"{prefix}.{self._job.pattern}-{self._job.number}.prof")


# -- the roles ---------------------------------------------------------------------------------------------------------


async def client(channel: Channel, job: Job) -> None:
    await Side(job).obey(channel)


def node(channel: Channel, job: Job) -> None:
    """Run ``zmesh-node`` as a machine of its own. The first one serves the gateway."""
    from zmesh.tools.start import zmesh_node
    from zmesh.transport.connections import NodeTransports

    @zmesh.lifespan
    async def lifespan(network: zmesh.AgentNetwork) -> AsyncIterator[None]:
        side = Side(job)
        side.mesh = network
        side.spawn(side.obey(channel))
        yield

    globals()["lifespan"] = lifespan
    sys.argv[1:] = ["--name", f"machine-{job.number}", "--listen", f"tcp://{separate_machines()}:0"]
    sys.argv += ["--agent", f"{__name__}:lifespan", "--log-level", "error"]
    if job.number == 0:
        sys.argv += ["--http", f"127.0.0.1:{job.address}", "--zmq", str(int(job.address) + 1)]

    def without_unix(*arguments: Any, **options: Any) -> NodeTransports:
        """Clients need the setting ``unix_sockets``, but the nodes would use such sockets among themselves too."""
        options["uses_unix"] = False
        return NodeTransports(*arguments, **options)

    with (
        patch("zmesh.node.real_environment.NodeTransports", without_unix),
        # The node runs its Raft replica itself, because the CPU time of a separate store node would not count.
        patch("zmesh.tools.store_process.StoreProcess.run"),
        patch("sys.stdout", None),
    ):
        sys.exit(zmesh_node())
