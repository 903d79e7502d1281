"""Measures remote function calls, and compares them with FastAPI, NATS and gRPC.

Run: ``python perf/functions.py``. The other systems are downloaded into ``build/rivals``, unless you pass
``--rival none``.

- ``async-def/1``, ``async-def/100``, ``plain-def/1``, ``plain-def/100``: calls per second, with 1 or 100 in flight.
- ``cost/1``, ``cost/500``, ``cost/1MiB``: the combined CPU time of the caller and the worker, relative to an untyped
  ``agent.request`` with the same payload. Calls and requests are measured in alternating bursts. The function is an
  ``async def`` that returns at once, so zmesh runs it without creating a task.
- ``actor/1``, ``actor/500``: the CPU time of a read-only call of an actor on one worker, relative to a function call.
- ``map/24``: the duration of a ``map`` of 24 calls, relative to the best possible schedule. Two workers with
  ``concurrency=1`` take 0.1 s and 0.4 s per call.

For each system, one process serves ``shorten(text: str, max_chars: int) -> Summary``, and another calls it for one
second. All systems use TLS on loopback and the same event loop, validate arguments and results, and set deadlines.

- zmesh: ``network.remote(shorten)`` without options. A plain ``def`` has 32 threads. Unix sockets are measured too.
- FastAPI: pydantic models, and one uvicorn worker with httptools and no access log. A plain ``def`` has 40 threads.
  Each calling task has an httpx client with an open connection, and the results include the time spent in httpx.
- NATS: ``nats.micro`` with msgspec and MessagePack, for ``async def`` only. nats-server is a third process.
- gRPC: unary ``grpc.aio`` calls on one channel, with protobuf. A plain ``def`` uses ``grpc.server`` with 32 threads.
"""

from __future__ import annotations

from harness.runner import run_script


def main(argv: list[str]) -> int:
    from harness.functions_run import run

    return run(argv, __doc__)


if __name__ == "__main__":
    run_script(main)
