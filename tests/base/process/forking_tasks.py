"""Forks in a busy event loop, once for each ending: ``forking_tasks.py RUNNER USER HOME``. Prints the exit codes."""

import asyncio
import contextlib
import logging
import os
import sys
import threading
import time
from pathlib import Path

import zmq

import zmesh
from zmesh.base.process.loop import finished
from zmesh.patterns import AsyncIronhouseDoor, AsyncParanoidPirateWorker, AsyncPipeline

PARENT = os.getpid()


def complain_in_child(what):
    if os.getpid() != PARENT:
        print(f"the child ran {what}", flush=True)


async def stay_ready():
    try:
        while True:  # noqa: ASYNC110 - a step must be due at each fork
            await asyncio.sleep(0)
    finally:
        complain_in_child("the cleanup of a task")


async def handle(_message):
    complain_in_child("a handler")
    await asyncio.sleep(0)


async def keep_sending(agent):
    while True:
        await agent.send(2, b"task", durable=True)


def end_child(ending):
    if ending == "exit":
        sys.exit(3)
    if ending == "error":
        sys.excepthook = lambda *_: None
        raise ValueError


async def fork(ending):
    """Return the child's exit code in the parent, and None in the child."""
    child = os.fork()
    if not child:
        return end_child(ending)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    return os.waitstatus_to_exitcode(status)


async def use_zmesh(user, home, stack):
    """Return the work that keeps zmesh busy."""
    config = zmesh.NetworkConfig(home=Path(home), mesh="lab", node_id="desk", listen="tcp://127.0.0.1:0", mdns=False)
    if user == "pattern":
        pipeline = await stack.enter_async_context(AsyncPipeline("tcp://127.0.0.1:*"))
        await stack.enter_async_context(AsyncParanoidPirateWorker(pipeline.endpoint()))
        await stack.enter_async_context(AsyncIronhouseDoor(stack.enter_context(zmq.Context()), {}))
        return []
    if user == "client":
        client = await stack.enter_async_context(zmesh.AsyncClient(config))
        await client.registry.nodes()
        return []
    network = await stack.enter_async_context(zmesh.AgentNetwork(config))
    await network.register_agent(2, handler=handle)
    return [keep_sending(await network.register_agent(1))]


async def main(user, home):
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        has_ended = threading.Event()
        works = [*await use_zmesh(user, home, stack), stay_ready(), finished(asyncio.to_thread(has_ended.wait))]
        tasks = [group.create_task(work) for work in works]
        await asyncio.sleep(0)
        for ending in ("exit", "error", "return"):
            exit_code = await fork(ending)
            if exit_code is None:
                return
            print(ending, exit_code, flush=True)
        print("exit in a task", await asyncio.create_task(fork("exit")), flush=True)
        has_ended.set()
        for task in tasks:
            task.cancel()
    # No timer is left, so this hangs if a child has taken the wake-ups of this process.
    await asyncio.to_thread(time.sleep, 0.01)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # A node warns if the machine is busy.
    runner, user, home = sys.argv[1:]
    run = {"zmesh": zmesh.run, "asyncio": asyncio.run}[runner]
    run(main(user, home))
