"""The workload of ``perf/functions.py``, and its servers and clients for FastAPI, NATS and gRPC.

In each system, one process serves ``shorten(text: str, max_chars: int) -> Summary``, and another calls it over TLS. The
server validates the arguments, and the caller validates the result. Each call has a deadline.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from inspect import Parameter, Signature
from itertools import cycle, islice
from typing import Any

import msgspec

from harness.compare_rivals import REQUEST_TIMEOUT_S, connect_to_nats, import_grpc, read_identity
from harness.launcher import Channel, Job
from harness.servers import free_port, library

# These values of ``job.pattern`` select whether the server runs an ``async def`` or a plain ``def``.
ASYNC, PLAIN = "async-def", "plain-def"
IN_FLIGHT = (1, 100)
# The gRPC server's thread pool has this size, to match zmesh's default. FastAPI uses its own default of 40 threads.
THREADS = 32
TEXT, MAX_CHARS = "the sea is wide, and deep, and full of fish", 16
POLL_S = 0.01

Call = Callable[[str, int], Awaitable[Any]]  # returns an object with the fields of ``Summary``


class Summary(msgspec.Struct):
    """The result of ``shorten``. FastAPI and gRPC use equivalent pydantic and protobuf classes."""

    text: str
    is_cut: bool


# -- the workload of all systems, including zmesh ----------------------------------------------------------------------


async def calls_per_second(calls: list[Call], in_flight: int, milliseconds: int) -> float:
    """Return the calls per second of ``in_flight`` concurrent tasks. Each task calls one of ``calls`` in a loop."""
    began = time.monotonic()
    until, start = began + milliseconds / 1000, TEXT[:MAX_CHARS]

    async def keep_calling(call: Call) -> int:
        count = 0
        while not count or time.monotonic() < until:
            summary = await call(TEXT, MAX_CHARS)
            assert summary.text == start
            assert summary.is_cut
            count += 1
        return count

    counts = await asyncio.gather(*map(keep_calling, islice(cycle(calls), in_flight)))
    return sum(counts) / (time.monotonic() - began)


async def measure_rates(calls: list[Call], job: Job) -> dict[str, float]:
    """Return the rate at each concurrency in ``IN_FLIGHT``. ``job.warmup`` and ``job.count`` are milliseconds."""
    rates = {}
    for in_flight in IN_FLIGHT:
        # Warm up. Every task makes at least one call, so all connections are open before the measurement.
        await calls_per_second(calls, in_flight, job.warmup)
        rates[str(in_flight)] = await calls_per_second(calls, in_flight, job.count)
    return rates


async def _serve_until_ended(address: str, channel: Channel, job: Job) -> None:
    channel.tell(address=address, server_key=job.server_key)
    await channel.until_ended()
    os._exit(0)  # The servers have nothing to save.


def _shortening(summary_class: Any, job: Job) -> Callable[..., Any]:
    """Return the function to serve. FastAPI passes only the request's body, and gRPC also a context."""

    async def shorten(body: Any, _context: Any = None) -> Any:
        return summary_class(text=body.text[: body.max_chars], is_cut=len(body.text) > body.max_chars)

    def shorten_plainly(body: Any, _context: Any = None) -> Any:
        return summary_class(text=body.text[: body.max_chars], is_cut=len(body.text) > body.max_chars)

    return shorten if job.pattern == ASYNC else shorten_plainly


# -- FastAPI on uvicorn with httptools, called by httpx ----------------------------------------------------------------


def _models() -> tuple[Any, Any]:
    create = library("fastapi", "pydantic").create_model
    return create("Arguments", text=(str, ...), max_chars=(int, 50)), create("Summary", text=str, is_cut=bool)


async def fastapi_server(channel: Channel, job: Job) -> None:
    """Run FastAPI without an access log or optional headers.

    The endpoint declares its result type, so that FastAPI lets pydantic serialize the result directly to JSON.
    """
    uvicorn, app = library("fastapi", "uvicorn"), library("fastapi").FastAPI()
    arguments_model, summary_model = _models()
    function: Any = _shortening(summary_model, job)
    body = Parameter("body", Parameter.POSITIONAL_OR_KEYWORD, annotation=arguments_model)
    function.__signature__ = Signature([body], return_annotation=summary_model)
    app.post("/shorten")(function)
    lean = {"access_log": False, "proxy_headers": False, "server_header": False, "date_header": False}
    tls = {"ssl_certfile": job.server_key, "ssl_keyfile": job.server_key}
    config = uvicorn.Config(
        app, port=free_port(), http="httptools", log_level="error", timeout_keep_alive=60, **lean, **tls
    )
    server = uvicorn.Server(config)
    serving = asyncio.create_task(server.serve())
    while not (server.started or serving.done()):  # noqa: ASYNC110  # uvicorn has no event to await.
        await asyncio.sleep(POLL_S)
    await _serve_until_ended(str(config.port), channel, job)


async def fastapi_client(channel: Channel, job: Job) -> None:
    """Use one client per task, because a shared httpx pool scans all its connections on every call."""
    httpx = library("fastapi", "httpx")
    trust = ssl.create_default_context(cafile=job.server_key)
    url = f"https://127.0.0.1:{job.address}/shorten"
    read = _models()[1].model_validate_json

    async def call(client: Any, text: str, max_chars: int) -> Any:
        response = await client.post(url, json={"text": text, "max_chars": max_chars})
        return read(response.raise_for_status().content)

    limits = httpx.Limits(keepalive_expiry=None)
    made = partial(httpx.AsyncClient, verify=trust, timeout=REQUEST_TIMEOUT_S, limits=limits, trust_env=False)
    channel.tell(**await measure_rates([partial(call, made()) for _ in range(max(IN_FLIGHT))], job))


# -- a service of nats-py's micro, through a nats-server ---------------------------------------------------------------

# NATS carries only bytes, so this benchmark encodes values as zmesh does, with msgspec's MessagePack.
#
# When comparing results, note that a NATS service handles one call at a time and has no thread pool.


class Arguments(msgspec.Struct):
    text: str
    max_chars: int = 50


async def nats_server(channel: Channel, job: Job) -> None:
    read, write = msgspec.msgpack.Decoder(Arguments).decode, msgspec.msgpack.Encoder().encode

    async def shorten(request: Any) -> None:
        body = read(request.data)
        await request.respond(write(Summary(body.text[: body.max_chars], len(body.text) > body.max_chars)))

    async with await connect_to_nats(job) as client:
        service = await library("nats-py", "nats.micro").add_service(client, name="texts", version="1.0.0")
        await service.add_endpoint(name="shorten", handler=shorten)
        # Wait until the server has registered the endpoint.
        await client.flush()
        await _serve_until_ended(job.address, channel, job)


async def nats_client(channel: Channel, job: Job) -> None:
    """All tasks share one connection."""
    read, write = msgspec.msgpack.Decoder(Summary).decode, msgspec.msgpack.Encoder().encode
    async with await connect_to_nats(job) as client:

        async def call(text: str, max_chars: int) -> Summary:
            reply = await client.request("shorten", write(Arguments(text, max_chars)), timeout=REQUEST_TIMEOUT_S)
            return read(reply.data)

        channel.tell(**await measure_rates([call], job))


# -- gRPC: unary calls with protobuf's messages ------------------------------------------------------------------------


def _messages() -> tuple[Any, Any]:
    """Build the protobuf classes from descriptors, as generated code does, so that protoc is not needed."""
    descriptors = library("protobuf", "google.protobuf.descriptor_pb2")
    file = descriptors.FileDescriptorProto(name="texts.proto", syntax="proto3")
    types = {
        "Arguments": {"text": "TYPE_STRING", "max_chars": "TYPE_INT64"},
        "Summary": {"text": "TYPE_STRING", "is_cut": "TYPE_BOOL"},
    }
    for name, fields in types.items():
        message = file.message_type.add(name=name)
        for number, (field, kind) in enumerate(fields.items(), 1):
            message.field.add(name=field, number=number, type=kind, label="LABEL_OPTIONAL")
    classes = library("protobuf", "google.protobuf.message_factory").GetMessages([file])
    return classes["Arguments"], classes["Summary"]


async def grpc_server(channel: Channel, job: Job) -> None:
    """Run ``grpc.aio.server`` for the ``async def``, or ``grpc.server`` with a thread pool for the plain ``def``."""
    grpc = import_grpc()
    identity = read_identity(job)
    arguments_class, summary_class = _messages()
    handler = grpc.unary_unary_rpc_method_handler(
        _shortening(summary_class, job), arguments_class.FromString, summary_class.SerializeToString
    )
    server = grpc.aio.server() if job.pattern == ASYNC else grpc.server(ThreadPoolExecutor(THREADS))
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Texts", {"Shorten": handler}),))
    # Add the handler a second time, as a registered method. The code that protoc generates also makes both calls.
    server.add_registered_method_handlers("Texts", {"Shorten": handler})
    address = str(server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(identity, identity)])))
    if job.pattern == ASYNC:
        await server.start()
    else:
        server.start()
    await _serve_until_ended(address, channel, job)


async def grpc_client(channel: Channel, job: Job) -> None:
    """All tasks share one gRPC channel and one stub."""
    grpc, identity = import_grpc(), read_identity(job)
    arguments_class, summary_class = _messages()
    async with grpc.aio.secure_channel(f"127.0.0.1:{job.address}", grpc.ssl_channel_credentials(identity)) as link:
        await link.channel_ready()
        stub = link.unary_unary(
            "/Texts/Shorten", arguments_class.SerializeToString, summary_class.FromString, _registered_method=True
        )

        def call(text: str, max_chars: int) -> Any:
            return stub(arguments_class(text=text, max_chars=max_chars), timeout=REQUEST_TIMEOUT_S)

        channel.tell(**await measure_rates([call], job))
