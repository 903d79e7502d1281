"""Counts the Python calls per operation, in every process that takes part.

Run: ``python perf/costs.py``, or ``python perf/costs.py --case step --functions 30`` to see who makes the calls.

Unlike times, the counts are the same in every run and on every machine, because the nodes run in the simulator:

- ``caller`` starts each operation, except that a ``client`` attached to it publishes each ``event``.
- ``worker`` serves an agent, a subscriber, a function, an actor and jobs.
- ``store`` runs the Raft replica.

A ``zeromq send`` comes from a ZeroMQ client of ``caller``. A ``zeromq forward`` goes from that client to its own agent,
which acknowledges it. Neither asks for a reply.

Each operation is counted in a burst of 50, and at 20 per second, where few of them share the timer checks. The
calls of the same simulation without those operations are subtracted. A call is the start of a Python function, or the
resumption of a coroutine or generator, in zmesh or in a library that zmesh has called. The six cases of
``compare.py --suite cpu`` are counted only in a burst of 4,000, so that messages wait for their handlers. A task costs
much time but few calls, so the rows ``tasks`` count the tasks per message of the handlers that await.

The steps of one job, and the calls of one actor, each wait for their own commit, even in a burst. ``--parallel 50``
runs 50 jobs or actors at once. These share their commits, as those of a busy worker do.

The simulator replaces the event loop, sockets, SQLite and threads, so their code is not counted, and neither is the
control plane. It batches all sends, so ``SendPacer`` costs nothing here. Nor do system calls and thread switches.

A test fails if a total exceeds its budget in perf/cost_budgets.json by 5 %. ``--record`` writes new budgets.
"""

from __future__ import annotations

import asyncio
import base64
import gc
import json
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from itertools import cycle
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, cast
from unittest.mock import patch

from harness.cliff_sides import COMPARED, OVER_CURVE, SENDER, Counting, Sender, serve_agents
from harness.compare_rivals import PAYLOAD, Reading
from harness.runner import at_least, run_script, script_parser

import zmesh
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.base.model import now_ms
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.client.async_channels import AttachedChannel
from zmesh.client.connection import Connection, TimeLimits
from zmesh.client.topics.burst import MAX_BATCH_BYTES, Burst
from zmesh.client.topics.bursts import Bursts
from zmesh.client.topics.publishing import ClientPublisher
from zmesh.frontend.authorization import Caller, Frontend, TokenValidator
from zmesh.frontend.token_expiry import ExpiryMonitor
from zmesh.gateway.limits import Limits
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.zeromq.session import MajordomoSession
from zmesh.node.clients.messages import ClientHello, Request, frame
from zmesh.node.clients.server import ClientConnection, ClientServer
from zmesh.security.tokens import Tokens
from zmesh.testing import Conditions, Delay, Place, Simulation, direct
from zmesh.topics.topic import Topic

BUDGETS = Path(__file__).with_name("cost_budgets.json")
TOLERANCE = 1.05
COUNT = 50
WARM_UP_COUNT = 10
LONG_BURST = 4000  # the count for the cases of ``COMPARED``
PACES = {"burst": 0.0, "20 per second": 0.05}  # the time between two operations
WINDOW_S = 3.0  # the duration of each count, and of the pause before it
START_S = 5.0  # for the nodes to find each other
PROCESSES = ("client", "caller", "worker", "store")
# With random delays, an unrelated change that draws one more number would change the size of batches.
NETWORK = Conditions(Delay.fixed(0.0002))
PRODUCT = str(Path(zmesh.__file__).parent)
NOT_COUNTED = (str(Path(PRODUCT, "testing")), str(Path(__file__).parent))

Calls = Counter[tuple[str, CodeType]]  # by process and function
Operation = Callable[[], Awaitable[object]]


class CallCounter:
    """Counts calls by function, and by the process whose event loop is running."""

    def __init__(self) -> None:
        self.processes: dict[asyncio.AbstractEventLoop | None, str] = {}
        self._calls: Calls = Counter()
        self.tasks: Calls = Counter()

    async def count(self, work: Awaitable[object], window_s: float) -> Calls:
        """Count for ``window_s``. Garbage collection is off, because finalizers would run at arbitrary times."""
        self._calls = Counter()
        self.tasks = Counter()
        gc.disable()
        sys.setprofile(self._on_event)
        try:
            window = asyncio.ensure_future(asyncio.sleep(window_s))
            async with asyncio.timeout(window_s):
                await work
            await window
        finally:
            sys.setprofile(None)
            gc.enable()
        return self._calls

    def _on_event(self, called: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        process = self.processes.get(asyncio._get_running_loop())
        if process is None:
            return
        if called.f_code.co_name == "create_task":
            self.tasks[process, called.f_code] += 1
        origin: FrameType | None = called
        while origin is not None and is_counted(origin.f_code.co_filename) is None:
            origin = origin.f_back
        if origin is not None and is_counted(origin.f_code.co_filename):
            self._calls[process, called.f_code] += 1


@cache
def is_counted(filename: str) -> bool | None:
    """Returns None for a library, whose calls count if those of its caller do."""
    if filename.startswith(NOT_COUNTED):
        return False
    return True if filename.startswith(PRODUCT) else None


# -- what the worker serves --------------------------------------------------------------------------------------------

AGENT_ID = 7
ZEROMQ_AGENT_ID = 8


@zmesh.function
async def add(a: int, b: int) -> int:
    return a + b


@zmesh.actor
@dataclass
class Tally:
    total: int = 0

    @zmesh.function
    async def increment(self) -> int:
        self.total += 1
        return self.total


async def add_one(number: int, pause_s: float) -> int:
    if pause_s:
        await asyncio.sleep(pause_s)
    return number + 1


@zmesh.function(durable=True)
async def take_steps(context: zmesh.Context, count: int, pause_s: float) -> int:
    number = 0
    for _ in range(count):
        number = await context.step(add_one, number, pause_s)
    return number


# -- a client that is attached to a simulated node ---------------------------------------------------------------------


class SimulatedPipe(asyncio.Transport):
    """One end of the connection between a client and its node. The node asks ``own_socket`` for the client's user."""

    def __init__(self, place: Place, peer: str, own_socket: socket.socket) -> None:
        super().__init__({"socket": own_socket})
        self._place = place
        self._peer = peer

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._place.send(self._peer, bytes(data))

    def is_closing(self) -> bool:
        return False

    async def serve(self, protocol: asyncio.Protocol) -> None:
        protocol.connection_made(self)
        async for _, data in self._place:
            protocol.data_received(data)


class SimulatedClient(ClientPublisher):
    """The publishing half of an ``AsyncClient``. It sends a burst as one batch when it is flushed, without a thread."""

    def __init__(self, channel: AttachedChannel) -> None:
        super().__init__(cast("Any", self), Bursts())
        self._channel = channel

    async def perform(self, request: Request) -> bytes:
        return await self._channel.perform(request, TimeLimits.of(request, WINDOW_S), None)

    def _start_burst(self) -> None:
        self._bursts.running.append(Burst(self._bursts.errors, MAX_BATCH_BYTES))

    async def _wait(self, burst: Burst, topic: str | None) -> None:
        requests: list[Request] = []

        class Collector:
            def open(self, request: Request) -> Collector:
                requests.append(request)
                return self

            async def receive(self) -> None:
                return None

        burst.close()
        burst.run(cast("Any", Collector()))
        for request in requests:
            async for _ in self._channel.items(request, TimeLimits.of(request, WINDOW_S), None):
                pass


# -- a client of the ZeroMQ frontend -----------------------------------------------------------------------------------


class SimulatedZeromqClient:
    """Takes the place of a ``CurveConnection``. It registers an agent, and acknowledges each tick's messages."""

    is_open = True
    was_cut = False

    def __init__(self, network: zmesh.AgentNetwork, directory: Path) -> None:
        self.acknowledged = 0
        self._ids: list[int] = []
        gateway = Gateway(network, Limits())
        tokens = Tokens(directory)
        _, token = tokens.make_key("client", now_ms(), 365 * 86_400)
        validator = TokenValidator(network, tokens, gateway.tasks, ExpiryMonitor(network, tokens))
        caller = Caller(network, Frontend.ZEROMQ, validator, token)
        self._session = MajordomoSession(gateway, caller, cast("Any", self), print)
        self._post(b"zmesh.register", id=ZEROMQ_AGENT_ID, concurrency=COUNT)

    def _post(self, service: bytes, **arguments: object) -> None:
        self._session.receive([b"MDPC02", b"\x01", service, json.dumps(arguments).encode()])

    async def send(self, to: int) -> None:
        self._post(b"zmesh.send", to=to, data=base64.b64encode(PAYLOAD).decode(), reply=False)

    def try_send(self, frames: list[bytes]) -> bool:
        if frames[1] != b"\x02":
            raise RuntimeError(f"the frontend has replied {frames}")
        if "id" in (item := json.loads(frames[-1])):
            if not self._ids:
                asyncio.get_running_loop().call_soon(self._acknowledge)
            self._ids.append(item["id"])
        return True

    def _acknowledge(self) -> None:
        self._post(b"zmesh.ack", id=self._ids, reply=False)
        self.acknowledged += len(self._ids)
        self._ids = []


# -- the operations ----------------------------------------------------------------------------------------------------

OPERATIONS: tuple[str, ...] = ("send", "request", "event", "function call", "actor call", "strong write", "job", "step")
OPERATIONS += ("zeromq send", "zeromq forward", *COMPARED)


class CountedMesh:
    """The simulated processes, which count one operation at each pace."""

    def __init__(self, operation: str, count: int, parallel: int) -> None:
        self.calls: dict[str, Calls] = {}  # by pace
        self._operations = count
        self._parallel = parallel
        self._operation = operation
        self._counter = CallCounter()
        self._counting = Counting()  # messages and events, for which the sender gets no reply

    async def run_process(self, place: Place, own_socket: socket.socket) -> None:
        self._counter.processes[asyncio.get_running_loop()] = place.name.rstrip("0123456789")
        if place.name == "client":
            await self._run_client(place, SimulatedPipe(place, "caller", own_socket), own_socket)
            return
        settings: dict[str, Any] = {"mesh": "simulated", "home": "/simulated", "voter": place.name.startswith("store")}
        network = zmesh.AgentNetwork(zmesh.NetworkConfig(**PLAIN_SETTINGS | settings), place.planes)
        await network.join_network()
        if place.name == "worker" and self._operation in COMPARED:
            await serve_agents(network, self._counting, OVER_CURVE)
        elif place.name == "worker":
            await self._serve(network)
        elif place.name == "caller" and self._operation == "event":
            connection = ClientConnection(ClientServer(network, is_ready=True))
            await SimulatedPipe(place, "client", own_socket).serve(connection)
        elif place.name == "caller" and self._operation.startswith("zeromq"):
            await self._run_zeromq_client(network)
        elif place.name == "caller" and self._operation in COMPARED:
            await asyncio.sleep(START_S)
            sender = Sender(network, await network.register_agent(SENDER))
            await self._count(lambda count, _: COMPARED[self._operation].work(sender, count))
        elif place.name == "caller":
            await self._run_caller(network)
        await asyncio.Event().wait()

    async def _serve(self, network: zmesh.AgentNetwork) -> None:
        def handle(message: zmesh.AgentMessage) -> bytes | None:
            self._counting.handled += 1
            return message.payload if self._operation == "request" else None

        @zmesh.subscriber("readings")
        async def record(reading: Reading) -> None:
            self._counting.handled += 1

        await network.register_agent(AGENT_ID, handler=handle)
        for served in (record, add, Tally, take_steps):
            await network.serve(served)

    async def _run_client(self, place: Place, pipe: SimulatedPipe, own_socket: socket.socket) -> None:
        await asyncio.sleep(START_S)
        hello = ClientHello(PROTOCOL_VERSION, 30.0, MAX_BATCH_BYTES)
        channel = AttachedChannel(Connection(own_socket, hello))
        pipe.write(frame(hello))
        topic: Topic[Reading] = Topic(cast("Any", SimulatedClient(channel)), "readings", Reading)

        async def publish(count: int, pause_s: float) -> None:
            await in_sequence(lambda: topic.publish(Reading("hall", 21.5)), count, pause_s)
            await topic.flush()

        await asyncio.gather(pipe.serve(channel), self._count(publish))

    async def _run_zeromq_client(self, network: zmesh.AgentNetwork) -> None:
        await asyncio.sleep(START_S)
        to = AGENT_ID if self._operation == "zeromq send" else ZEROMQ_AGENT_ID
        with tempfile.TemporaryDirectory() as directory:
            client = SimulatedZeromqClient(network, Path(directory))

            async def send(count: int, pause_s: float) -> None:
                expected = client.acknowledged + (count if to == ZEROMQ_AGENT_ID else 0)
                await in_sequence(lambda: client.send(to), count, pause_s)
                while client.acknowledged < expected:  # noqa: ASYNC110  # The time is simulated.
                    await asyncio.sleep(0.01)

            await self._count(send)

    async def _run_caller(self, network: zmesh.AgentNetwork) -> None:
        await asyncio.sleep(START_S)
        agent = await network.register_agent()
        function = network.remote(add)
        methods = cycle([network.remote(Tally.increment, key=str(number)) for number in range(self._parallel)])
        key = network.state.strong("key", int)
        job: Any = network.remote(take_steps)

        async def run_job(steps: int = 0, pause_s: float = 0.0) -> None:
            await (await job.spawn(steps, pause_s)).result()

        loads: dict[str, Callable[[int, float], Awaitable[None]]] = {
            "send": lambda *load: in_sequence(lambda: agent.send(AGENT_ID, PAYLOAD), *load),
            "request": lambda *load: concurrently(lambda: agent.request(AGENT_ID, PAYLOAD), *load),
            "function call": lambda *load: concurrently(lambda: function(1, 2), *load),
            "actor call": lambda *load: concurrently(next(methods), *load),
            "strong write": lambda *load: concurrently(lambda: key.put(1), *load),
            "job": lambda *load: concurrently(run_job, *load),
            "step": run_job,
        }
        await self._count(loads[self._operation])

    async def _count(self, load: Callable[[int, float], Awaitable[None]]) -> None:
        """``load(count, pause_s)`` performs the operations. Even for a count of 0, steps have their job."""

        async def load_all(count: int, pause_s: float) -> None:
            await asyncio.gather(*(load(count, pause_s) for _ in range(self._parallel)))

        is_long = self._operation in COMPARED
        paces = {"burst": 0.0} if is_long else PACES
        for pause_s in paces.values():
            await load_all(COMPARED[self._operation].first_count if is_long else WARM_UP_COUNT, pause_s)
        window_s = 2 * WINDOW_S if self._operation == "step" else WINDOW_S  # a step waits for the commit of the last
        if self._parallel > 1:
            window_s *= 4  # many jobs take longer than one, also in simulated time
        calls = {}
        for pace, pause_s in paces.items():
            await asyncio.sleep(WINDOW_S)
            self._counting.handled = 0
            calls[pace] = await self._counter.count(load_all(self._operations, pause_s), window_s)
            sent = self._operations * self._parallel
            if self._operation in ("send", "event", "zeromq send", *COMPARED) and self._counting.handled != sent:
                raise RuntimeError(f"the worker received {self._counting.handled} of {sent} messages")
        self.calls = calls | ({"tasks": self._counter.tasks} if self._operation.endswith("awaits") else {})


async def in_sequence(operation: Operation, count: int, pause_s: float) -> None:
    for _ in range(count):
        await operation()
        if pause_s:
            await asyncio.sleep(pause_s)


async def concurrently(operation: Operation, count: int, pause_s: float) -> None:
    async def start_after(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await operation()

    await asyncio.gather(*(start_after(number * pause_s) for number in range(count)))


def count_calls(operation: str, stores: int, count: int, parallel: int) -> dict[str, Calls]:
    """Return the calls that ``parallel`` times ``count`` operations add, at each pace."""
    calls = simulate(operation, stores, count, parallel)
    for pace, idle in simulate(operation, stores, 0, parallel).items():
        calls[pace].subtract(idle)
    return calls


def simulate(operation: str, stores: int, count: int, parallel: int) -> dict[str, Calls]:
    mesh = CountedMesh(operation, count, parallel)
    simulation = Simulation(1, NETWORK)
    names = [*(f"store{number}" for number in range(stores)), "worker", "caller"]
    if operation == "event":
        names.append("client")
    with ExitStack() as stack:
        own_socket, _ = map(stack.enter_context, socket.socketpair())
        stack.callback(simulation.close)
        # Clients do not run in the simulator otherwise, and read the real clock.
        stack.enter_context(patch.object(time, "monotonic", lambda: simulation.world.now))
        for name in names:
            simulation.start(name, lambda place: mesh.run_process(place, own_socket))
        direct(simulation.world, simulation.until(lambda: mesh.calls, 120.0, "the end of the count"))
    return mesh.calls


def show_functions(calls: Calls, operations: int, limit: int) -> None:
    for process in PROCESSES:
        own = Counter({code: count for (name, code), count in calls.items() if name == process and count > 0})
        for code, count in own.most_common(limit):
            where = f"{code.co_filename.removeprefix(PRODUCT + '/').rpartition('/lib/')[2]}:{code.co_firstlineno}"
            print(f"    {process:7} {count / operations:7.2f}  {code.co_qualname}  {where}")


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--case", action="append", choices=OPERATIONS, help="count this operation; may be repeated")
    parser.add_argument("--functions", type=at_least(1), metavar="N", help="list each process's N most called")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--stores", type=at_least(1), default=1, metavar="N", help="Raft replicas (default: 1)")
    mode.add_argument("--parallel", type=at_least(1), default=1, metavar="N", help="run N copies of each load at once")
    mode.add_argument("--check", action="store_true", help="fail if a total exceeds its budget by 5 %%")
    mode.add_argument("--record", action="store_true", help="make the totals the new budgets")
    parser.add_argument("--budgets", type=Path, default=BUDGETS, metavar="FILE", help="the budgets, as JSON")
    options = parser.parse_args(argv)
    try:
        budgets: dict[str, float] = json.loads(options.budgets.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        parser.error(f"cannot read the budgets in {options.budgets}: {error}")
    print(f"{'Python calls per operation':30}", *(f"{name:>8}" for name in (*PROCESSES, "total", "budget")))
    exceeded = []
    for operation in options.case or OPERATIONS:
        each = LONG_BURST if operation in COMPARED else COUNT
        count = each * options.parallel
        for pace, calls in count_calls(operation, options.stores, each, options.parallel).items():
            case = f"{operation}, {pace}"
            shares = [sum(n for (name, _), n in calls.items() if name == process) / count for process in PROCESSES]
            total = round(sum(shares), 1)
            budget = budgets.get(case, 0.0)
            print(f"{case:30}", *(f"{value:8.1f}" for value in (*shares, total, budget)), flush=True)
            if options.functions:
                show_functions(calls, count, options.functions)
            if total > budget * TOLERANCE:
                exceeded.append(case)
            budgets[case] = total
    if options.record:
        options.budgets.write_text(json.dumps(budgets, indent=2) + "\n", encoding="utf-8")
    if options.check and exceeded:
        print(f"Over budget: {'; '.join(exceeded)}. Find the new calls with --functions, or accept them with --record.")
        return 1
    return 0


if __name__ == "__main__":
    run_script(main)
