"""Measures the gateway's WebSocket server and its ZeroMQ frontend.

Run: ``python perf/gateway.py``. One process runs the gateway's node, and another opens all connections. The WebSockets
do not use TLS. ``--clients`` changes the number 1000 in the names of the cases.

- ``requests/1000``: each connection sends one request at a time to an agent on the gateway's node. The baseline is a
  bare server with the same libraries and settings, which returns the same JSON directly.
- ``group/1000``: an agent publishes 4 KB messages to all connections, ten of which never read. ``lost`` counts the
  messages that the other connections missed, and ``megabytes_grown`` is the growth of the server's memory.
- ``idle/1000``: the CPU time of a node without a gateway, with a gateway, and with idle clients.
- ``calls/1``, ``calls/64``: one connection calls a function with that many calls in flight, over ZeroMQ (encrypted) and
  over a WebSocket.
- ``forward/c``, ``send/c``, ``request/c``: a C program sends messages of 64 B over CURVE to a second C agent that
  acknowledges them, or to a Python agent on the node, or makes one request at a time of that agent. These cases need
  ``cc`` and libzmq's headers, and run only if ``--case`` selects them. ``--before DIRECTORY`` also runs the node from
  another checkout. After ``make build/examples/sends_rust``, ``send/c`` also measures the Rust crate.
- ``.../functions``: the CPU time of the node's event loop per HTTP request, with 0, 100 and 1,000 extra durable
  functions in the mesh. These cases run only if ``--case`` selects them. Only ``find/chosen/functions`` should get
  slower: a user-defined id does not identify the job's function, so the lookup must try every function.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import json
import select
import socket
import struct
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import uvicorn
import zmq
from harness import runner
from harness.launcher import RUN_S, STALL_S, Channel, Group, Job, SideFailed
from harness.mesh import side_with
from harness.runner import OURS, Contender, Goal, Measured, Results, loop_names, paired, run_script
from harness.usage import cpu_s, memory_kib
from starlette.applications import Starlette
from starlette.routing import WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

import zmesh
from zmesh.base.model import now_ms
from zmesh.base.process.memory import rare_collections
from zmesh.gateway.limits import Limits
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.zeromq.server import serving_zeromq
from zmesh.security.tokens import Tokens

STALLED_CLIENTS: Final = 10  # clients that never read
IDLE_S: Final = 4.0
GROUP: Final = "group"
PING: Final = 0x89
ZEROMQ: Final = "zeromq"
NO_GATEWAY: Final = "no gateway"
C_SOURCE: Final = Path(__file__).parent / "harness" / "zeromq_client.c"
RUST_CLIENT: Final = Path(__file__).parents[1] / "build" / "examples" / "sends_rust"
C_BATCH: Final = 50  # One reply or acknowledgement covers this many messages.
# This maps each workload of the C client to its messages in flight, and to its count if each message has a reply.
C_WORKLOADS: Final = {"forward": (200, 10_000), "send": (200, 20_000), "request": (1, 5000)}

GOALS: Final = (
    Goal("calls/64", "requests_per_second", "websocket", at_least=1.0),
    Goal("requests/1000", "requests_per_second", "bare", at_least=0.6),
    Goal("forward/c", "messages_per_second", "", at_least=10_000, ours="batched"),
    Goal("send/c", "messages_per_second", "", at_least=10_000, ours="batched"),
    Goal("send/c", "messages_per_second", "c client", at_least=0.8, ours="rust"),
    Goal("group/1000", "lost", "", at_most=0),
    Goal("group/1000", "megabytes_grown", "", at_most=64),
)


# -- servers -----------------------------------------------------------------------------------------------------------


async def echo(text: str) -> str:
    return text


@side_with(lambda job: zmesh.NetworkConfig(home=Path(job.home), node_id="desk", listen=job.listen, mdns=False))
async def serve_zmesh(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run a gateway. In the case ``group/1000``, also publish messages when the parent process says so."""
    async with AsyncExitStack() as stack:
        await network.register_agent(7, handler=lambda message: message.payload)
        url = "" if job.pattern == NO_GATEWAY else await stack.enter_async_context(serving(network, ServerSettings()))
        await network.serve(echo)
        tokens = Tokens(Path(job.home, network.config.mesh_name))
        if job.pattern == ZEROMQ:
            url = await stack.enter_async_context(serving_zeromq(network, "127.0.0.1", 0))
            secret, record = tokens.make_key(None, now_ms(), valid_s=3600)
            token = f"{tokens.server_keys()[0].decode()} {record.digest.decode()} {secret}"
        else:
            token, _ = tokens.make(None, now_ms(), valid_s=3600)
        channel.tell(address=url.removeprefix("http://"), server_key=token, package=zmesh.__file__)
        await channel.wait_async()
        if job.pattern == GROUP:
            agent, payload = await network.register_agent(), b"x" * job.size
            for _ in range(job.count):
                await agent.publish("news", payload)
                await asyncio.sleep(0)
            await channel.until_ended()


async def serve_bare(channel: Channel, job: Job) -> None:
    """Run the baseline server: plain Starlette on uvicorn, with the same settings and replies as the gateway."""

    async def answer_all(client: WebSocket) -> None:
        await client.accept()
        try:
            while True:
                request = msgspec.json.decode(await client.receive_text())
                answer = {"op": "answer", "id": request.get("id"), "from": "7", "text": request.get("text")}
                await client.send_text(msgspec.json.encode(answer).decode())
        except WebSocketDisconnect:
            pass

    # Import it here, because the checkout of ``--before`` may have it in another module.
    from zmesh.gateway.limits import COLLECT_AFTER

    application = Starlette(routes=[WebSocketRoute("/v1/socket", answer_all)])
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener, rare_collections(COLLECT_AFTER):
        config = uvicorn.Config(
            application,
            ws="websockets-sansio",
            ws_per_message_deflate=False,
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
        )
        server = uvicorn.Server(config)
        task = asyncio.create_task(server.serve([listener]))
        channel.tell(address=f"127.0.0.1:{listener.getsockname()[1]}")
        await channel.wait_async()
        server.should_exit = True
        await task


# -- clients -----------------------------------------------------------------------------------------------------------


def frame(text: str) -> bytes:
    """Encode a client's WebSocket text frame. The mask is zero, so it leaves the payload unchanged."""
    data = text.encode()
    size = bytes([0x80 | len(data)]) if len(data) < 126 else b"\xfe" + struct.pack("!H", len(data))
    return b"\x81" + size + bytes(4) + data


class Client:
    """A minimal WebSocket client.

    It uses no library, because a thousand clients must use less CPU time than the server that they measure.
    """

    def __init__(self, address: str, token: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(
            b"GET /v1/socket HTTP/1.1\r\nHost: bench\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        )
        assert b" 101 " in self.socket.recv(4096)
        self._rest = b""
        self.requests = 0
        self.received = 0  # messages from the gateway that need an acknowledgement
        self.published = 0
        self._reported = 0
        self.socket.sendall(frame(json.dumps({"op": "hello", "token": token})))
        self.read()

    def read(self) -> int:
        """Read from the socket once, and return the number of complete messages other than pings."""
        data = self._rest + self.socket.recv(1 << 18)
        messages = begin = 0
        while len(data) - begin >= 2:
            size, start = data[begin + 1], begin + 2
            if size > 125:
                width = 2 if size == 126 else 8
                size, start = int.from_bytes(data[start : start + width]), start + width
            if len(data) < start + size:
                break
            if data[begin] == PING:
                self.socket.send(b"\x8a" + bytes([0x80 | size, 0, 0, 0, 0]) + data[start : start + size])
                messages -= 1
            self.published += (came := data.count(b'"op":"published"', start, start + size))
            self.received += came or data.count(b'"op":"answer"', start, start + size)
            begin, messages = start + size, messages + 1
        self._rest = data[begin:]
        return messages

    def ask(self, text: str, to: str = "7") -> None:
        """Send the next request, together with an acknowledgement if one is due."""
        self.requests += 1
        self.socket.send(frame(f'{{"op":"request","id":{self.requests},"to":"{to}","text":"{text}"}}') + self.report())

    def report(self) -> bytes:
        """Return an acknowledgement frame if one is due, and otherwise empty bytes."""
        if self.received - self._reported < 32:
            return b""
        self._reported = self.received
        return frame(f'{{"op":"ack","count":{self.received}}}')


def ask(channel: Channel, job: Job) -> None:
    """Send requests on all connections, with one in flight on each."""
    clients = _connect(job)
    poll, text = _poll(clients.values()), "x" * job.size

    def complete(count: int) -> None:
        while count > 0:
            ready = poll.poll(STALL_S)
            assert ready, "the server has stopped answering"
            for number, _ in ready:
                if clients[number].read():
                    count -= 1
                    clients[number].ask(text)

    for client in clients.values():
        client.ask(text)
    _report_rate(channel, job, complete)


def call_over_websocket(channel: Channel, job: Job) -> None:
    client = Client(job.address, job.server_key)
    arguments = json.dumps({"text": "x" * job.size}).replace('"', '\\"')

    def receive() -> int:
        before = client.received
        client.read()
        return client.received - before

    _time_calls(channel, job, partial(client.ask, arguments, "echo"), receive)


def call_over_zeromq(channel: Channel, job: Job) -> None:
    arguments = json.dumps({"text": "x" * job.size}).encode()
    more = int(zmq.SNDMORE)
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.curve_serverkey, dealer.curve_publickey, dealer.curve_secretkey = job.server_key.encode().split()
        dealer.linger = 0
        dealer.connect(job.address)

        # Avoid pyzmq's slow multipart methods, so that the client does not become the bottleneck.
        def send() -> None:
            dealer.send(b"MDPC01", more)
            dealer.send(b"echo", more)
            dealer.send(arguments)

        def receive() -> int:
            _, _, result = dealer.recv(), dealer.recv(), dealer.recv()
            assert result.startswith(b'"'), result
            return 1

        _time_calls(channel, job, send, receive)


def _time_calls(channel: Channel, job: Job, send: Callable[[], object], receive: Callable[[], int]) -> None:
    """Measure calls per second, with ``job.in_flight`` calls in flight at all times.

    ``send`` sends one call. ``receive`` reads replies, and returns how many it has read.
    """

    def complete(count: int) -> None:
        while count > 0:
            for _ in range(receive()):
                count -= 1
                send()

    for _ in range(job.in_flight):
        send()
    _report_rate(channel, job, complete)


def _report_rate(channel: Channel, job: Job, complete: Callable[[int], None]) -> None:
    """Warm up, wait for the script, and report the rate of ``complete``, which awaits a number of replies."""
    complete(job.warmup)
    channel.tell(ready=1)
    channel.wait()
    started_ns = time.monotonic_ns()
    complete(job.count)
    channel.tell(requests_per_second=job.count / (time.monotonic_ns() - started_ns) * 1e9)
    channel.wait()


def subscribe(channel: Channel, job: Job) -> None:
    """Subscribe on all connections, and count the published messages.

    The first ``STALLED_CLIENTS`` connections stop reading once they have subscribed.
    """
    clients = _connect(job)
    for client in clients.values():
        client.socket.sendall(frame('{"op":"join","id":1,"group":"news"}'))
        client.read()
        # Count the reply to "join", because the gateway expects an acknowledgement for that reply too.
        client.received = 1
    reading = dict(list(clients.items())[STALLED_CLIENTS:])
    poll, wanted = _poll(reading.values()), len(reading) * job.count
    channel.tell(ready=1)
    channel.wait()
    started_ns, published = time.monotonic_ns(), 0
    while published < wanted and (ready := poll.poll(STALL_S)):
        for number, _ in ready:
            client, before = reading[number], reading[number].published
            client.read()
            published += client.published - before
            if report := client.report():
                client.socket.send(report)
    elapsed_s = (time.monotonic_ns() - started_ns) / 1e9
    channel.tell(messages_per_second=published / elapsed_s, lost=wanted - published)
    channel.wait()


def idle(channel: Channel, job: Job) -> None:
    """Open the connections, and send nothing more."""
    clients = _connect(job)
    channel.tell(ready=len(clients))
    channel.wait()


def _connect(job: Job) -> dict[int, Client]:
    """Open the connections. They stay open until the script kills this process."""
    clients = [Client(job.address, job.server_key) for _ in range(job.in_flight)]
    gc.freeze()
    return {client.socket.fileno(): client for client in clients}


def _poll(clients: Iterable[Client]) -> select.epoll:
    poll = select.epoll()
    for client in clients:
        poll.register(client.socket.fileno(), select.EPOLLIN)
    return poll


# -- measurements ------------------------------------------------------------------------------------------------------


def measure_requests(server: Job, client: Job) -> Measured:
    with Group(ends_by_kill=True) as group:
        pid = group.start(server).pid
        asking = group.start(client)
        before_s = cpu_s(pid)
        return asking.order() | {"cpu_us_per_request": (cpu_s(pid) - before_s) / client.count * 1e6}


def measure_group(server: Job, client: Job) -> Measured:
    with Group(ends_by_kill=True) as group:
        publisher = group.start(server)
        subscribers = group.start(client)
        before_kib = memory_kib(publisher.pid, "VmRSS")
        before_s = cpu_s(publisher.pid)
        subscribers.tell()
        publisher.tell()
        return subscribers.ask(RUN_S) | {
            "megabytes_grown": (memory_kib(publisher.pid, "VmHWM") - before_kib) / 1000,
            "cpu_us_per_message": (cpu_s(publisher.pid) - before_s) / (client.count * client.in_flight) * 1e6,
        }


def measure_idle(*jobs: Job) -> Measured:
    with Group(ends_by_kill=True) as group:
        server, *_ = [group.start(job) for job in jobs]
        before_s = cpu_s(server.pid)
        time.sleep(IDLE_S)
        return {"cpu_ms_per_second_per_node": (cpu_s(server.pid) - before_s) * 1000 / IDLE_S}


def measure_sockets(results: Results, clients: int, scale: float, loop: str) -> None:
    """Measure the cases of WebSocket and ZeroMQ clients."""
    job = Job("", max(1000, int(60_000 * scale)), 64, clients * 3, clients, loop=loop)
    gateway = paired(measure_requests, f"gateway,{loop}", job, "serve_zmesh", "ask")
    bare = paired(measure_requests, f"bare,{loop}", job, "serve_bare", "ask", system="uvicorn")
    results.measure(f"requests/{clients}", [gateway, bare])
    for in_flight in 1, 64:
        calls = replace(job, count=max(500, int(20_000 * scale)), warmup=200, in_flight=in_flight)
        contenders = (
            paired(
                measure_requests,
                f"{kind},{loop}",
                replace(calls, pattern=kind),
                "serve_zmesh",
                f"call_over_{kind}",
                system=system,
            )
            for kind, system in ((ZEROMQ, OURS), ("websocket", "uvicorn"))
        )
        results.measure(f"calls/{in_flight}", contenders)
    group = replace(job, count=max(20, int(400 * scale)), pattern=GROUP, size=4000)
    results.measure(f"group/{clients}", [paired(measure_group, f"gateway,{loop}", group, "serve_zmesh", "subscribe")])
    idling = [
        paired(measure_idle, f"no gateway,{loop}", replace(job, pattern=NO_GATEWAY), "serve_zmesh"),
        paired(measure_idle, f"no clients,{loop}", job, "serve_zmesh"),
        paired(measure_idle, f"{clients} clients,{loop}", job, "serve_zmesh", "idle"),
    ]
    results.measure(f"idle/{clients}", idling)


# -- a client in C -----------------------------------------------------------------------------------------------------


def measure_c_client(program: Path, checkout: Path, workload: str, batch: int, job: Job) -> Measured:
    """Run the node from ``checkout``, and the C client against it."""
    with Group(ends_by_kill=True) as group:
        pid = group.start(job, ["env", f"PYTHONPATH={checkout}", "PYTHONDONTWRITEBYTECODE=1"]).pid
        if not Path(group.peer["package"]).is_relative_to(checkout):
            raise SideFailed(f"{checkout} is not a checkout of zmesh")
        keys = group.peer["server_key"].split()
        command = [program, group.peer["address"], *keys, workload, str(job.in_flight), str(batch)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:

            def time_messages(count: int) -> float:
                assert client.stdin is not None
                assert client.stdout is not None
                print(count, file=client.stdin, flush=True)
                if not (line := client.stdout.readline()):
                    raise SideFailed(f"the C client ended early with exit code {client.wait()}")
                return float(line)

            time_messages(job.warmup)
            before_s = cpu_s(pid)
            each_s = time_messages(job.count) / job.count
            cost = {"cpu_us_per_message": (cpu_s(pid) - before_s) / job.count * 1e6}
    return ({"mean_us": each_s * 1e6} if workload == "request" else {"messages_per_second": 1 / each_s}) | cost


def measure_c_clients(results: Results, directory: Path, loop: str, options: argparse.Namespace) -> None:
    program = directory / "zeromq_client"
    subprocess.run(["cc", "-O2", "-pthread", C_SOURCE, "-lzmq", "-o", program], check=True)
    here = Path(zmesh.__file__).parents[1]
    for workload, (in_flight, count) in C_WORKLOADS.items():
        variants = [(OURS, "batched", program, here, C_BATCH)] if in_flight > 1 else []
        variants.append((OURS, "one reply each", program, here, 1))
        if workload == "send" and RUST_CLIENT.exists():
            variants += [(OURS, "rust", RUST_CLIENT, here, 1), (OURS, "batched in rust", RUST_CLIENT, here, C_BATCH)]
            variants.append(("baseline", "c client", program, here, 1))
        if options.before:
            variants.append(("baseline", "before", program, options.before.resolve(), 1))
        contenders = []
        for system, variant, client, checkout, batch in variants:
            scaled = max(500, int(count * options.scale * (1 if batch == 1 else 5)))
            job = Job("serve_zmesh", scaled, warmup=500, in_flight=in_flight, pattern=ZEROMQ, loop=loop)
            measure = partial(measure_c_client, client, checkout, workload, batch, job)
            contenders.append(Contender(system, f"{variant},{loop}", measure, loop))
        results.measure(f"{workload}/c", contenders)


# -- the cost of a request in a mesh with many functions ---------------------------------------------------------------


def _rpc(method: str, **params: object) -> object:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


A2A_MESSAGE: Final = {"messageId": "m", "role": "ROLE_USER", "parts": [{"data": {"number": 1}}]}
# This maps each case to the path and the body of its request. The paths have placeholders for the ids of two jobs.
HTTP_CASES: Final = {
    "call/http/functions": ("/v1/request/double", {"number": 1}),
    "call/mcp/functions": ("/mcp?functions=*", _rpc("tools/call", name="double", arguments={"number": 1})),
    "call/a2a/functions": ("/a2a/double/", _rpc("SendMessage", message=A2A_MESSAGE)),
    "spawn/http/functions": ("/v1/jobs/triple", {"number": 1}),
    "status/http/functions": ("/v1/jobs/triple/{chosen}", None),
    "find/generated/functions": ("/v1/jobs?id={generated}", None),
    "find/chosen/functions": ("/v1/jobs?id={chosen}", None),
}


def _request_all(url: str, body: object, token: str, count: int) -> None:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Authorization": f"Bearer {token}"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(count):
        with opener.open(request) as response:
            answer = response.read()
        if answer == b"[]" or b'"error":' in answer or b'"isError":true' in answer:
            raise RuntimeError(f"{url} has answered {answer!r}")


async def measure_functions(home: Path, wanted: list[str], results: Results, options: argparse.Namespace) -> None:
    """Measure the wanted cases on one node in this process, which serves more and more functions."""

    async def double(number: int) -> int:
        return 2 * number

    @zmesh.function(durable=True)
    async def triple(number: int) -> int:
        return 3 * number

    config = zmesh.NetworkConfig(home=home, listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    unlimited = ServerSettings(limits=Limits(requests_per_s=1e9))
    async with zmesh.AgentNetwork(config) as network, serving(network, unlimited) as url:
        token, record = Tokens(home / config.mesh_name).make("perf", now_ms(), 3600.0)
        await network.serve(double)
        await network.serve(triple)
        owner = record.owner
        generated = await network.jobs.spawn("triple", b'{"number": 1}', owner=owner)
        chosen = await network.jobs.spawn("triple", b'{"number": 1}', job_id=f"{owner}:order-7", owner=owner)
        for served, size in itertools.pairwise([0, 0, options.functions // 10, options.functions]):
            for number in range(served, size):
                await network.serve(triple, name=f"other{number}")
                await (await network.jobs.spawn(f"other{number}", b'{"number": 1}')).result()
            # The mesh without extra functions is the baseline of the ratios.
            contender = Contender(OURS if size else "baseline", f"{size} other functions")
            for case in wanted * options.runs:
                path, body = HTTP_CASES[case]
                path = path.format(generated=generated.id, chosen=chosen.id)
                began_s = time.thread_time()
                await asyncio.to_thread(_request_all, url + path, body, token, options.requests)
                cost_us = 1e6 * (time.thread_time() - began_s) / options.requests
                results.add(case, contender, {"loop_cpu_us": cost_us})
    for case in wanted:
        results.print_case(case)


def main(argv: list[str]) -> int:
    parser = runner.benchmark_parser(__doc__)
    runner.add_number(parser, "--clients", 1000, "connections at a time", least=STALLED_CLIENTS + 1)
    runner.add_number(parser, "--functions", 1000, "most extra functions", least=10)
    runner.add_number(parser, "--requests", 50, "HTTP requests per run")
    parser.add_argument("--before", type=Path, metavar="DIRECTORY", help="a checkout to compare the C cases with")
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for loop in loop_names(options.loop):
        measure_sockets(results, options.clients, options.scale, loop)
        if options.case and any(results.wants(f"{workload}/c") for workload in C_WORKLOADS):
            with tempfile.TemporaryDirectory() as directory:
                measure_c_clients(results, Path(directory), loop, options)
    if options.case and (wanted := [case for case in HTTP_CASES if results.wants(case)]):
        with tempfile.TemporaryDirectory() as home:
            asyncio.run(measure_functions(Path(home), wanted, results, options))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
