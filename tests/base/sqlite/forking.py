"""A program that stores data and forks, as ``test_forks.py`` tells it: ``forking.py OWNER DIRECTORY BROKER``."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import gc
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import zmesh
from zmesh.patterns import AsyncTitanicClient, AsyncTitanicServer, TitanicServer

# The ways in which a child ends, and its exit codes.
ENDINGS = {"exit": 0, "error": 3, "_exit": 0, "kill": -signal.SIGKILL, "multiprocessing": 0, "thread": 0}
MESSAGE_BYTES = 10_000


class Titanic:
    """Stores requests for a service that has no worker. A file beside the database lists the confirmed ones."""

    def __init__(self, directory: Path, broker: str) -> None:
        self._path = directory / "titanic.db"
        self._confirmed = directory / "confirmed"
        self._broker = broker

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        with TitanicServer(self._broker, self._path) as self._server:
            threading.Thread(target=self._server.run, daemon=True).start()
            yield

    async def store(self) -> None:
        async with self._client() as client:
            request_id = await client.submit("absent", b"hello")
        with self._confirmed.open("a") as file:
            print(request_id, file=file)

    async def count(self) -> int:
        request_ids = self._confirmed.read_text().split()
        async with self._client() as client:
            for request_id in request_ids:
                await client.fetch(request_id)  # This raises an error for an unknown id.
        return len(request_ids)

    async def use(self) -> None:
        with contextlib.suppress(zmesh.UsageError):
            self._server.fileno()
            return
        self._server.run(0)

    def _client(self) -> AsyncTitanicClient:
        return AsyncTitanicClient(self._broker, timeout_s=1.0, tries=60)


class AsyncTitanic(Titanic):
    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        async with AsyncTitanicServer(self._broker, self._path) as self._server:
            yield

    async def use(self) -> None:
        await self._server.__aenter__()


class Node:
    """Stores a durable message, a weak key and a strong key, so that each of a node's journals has something."""

    def __init__(self, directory: Path, broker: str) -> None:
        self._config = zmesh.NetworkConfig(
            home=directory, mesh="lab", node_id="desk", listen="tcp://127.0.0.1:0", mdns=False
        )

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        async with zmesh.AgentNetwork(self._config) as self._network:
            self._agent = await self._network.register_agent(1)
            yield

    async def store(self) -> None:
        await self._agent.send(2, bytes(MESSAGE_BYTES), durable=True)  # The agent is absent.
        await self._network.state.counter("weak").add(1)
        await self._network.state.strong("strong", int).put(await self._network.state.counter("weak").value())

    async def count(self) -> int | str:
        weak = await self._network.state.counter("weak").value()
        strong = await self._network.state.strong("strong", int).get()
        messages = self._network.statistics().durable_outbox_bytes // MESSAGE_BYTES
        return weak if weak == strong == messages else f"{weak=} {strong=} {messages=}"

    async def use(self) -> None:
        await self._network.state.counter("weak").add(1)


def end_child(ending: str, owner: Titanic | Node) -> None:
    if ending == "_exit":
        os._exit(0)
    if ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if ending == "thread":
        # The child has lost the thread of the event loop. Only that thread could finalize the interpreter.
        atexit._run_exitfuncs()
        gc.collect()
        os._exit(0)
    if ending == "use":
        with contextlib.suppress(zmesh.UsageError):
            asyncio.run(owner.use())
            os._exit(1)
        os._exit(0)
    sys.exit(ENDINGS[ending])


def fork(ending: str, owner: Titanic | Node) -> int:
    child = os.fork()
    if not child:
        end_child(ending, owner)
    return child


async def exit_code_of_child(ending: str, owner: Titanic | Node) -> int | None:
    if ending == "multiprocessing":
        process = multiprocessing.get_context("fork").Process(target=gc.collect)
        process.start()
        await asyncio.to_thread(process.join)
        return process.exitcode
    if ending == "thread":
        child = await asyncio.to_thread(fork, ending, owner)
    else:
        child = fork(ending, owner)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    return os.waitstatus_to_exitcode(status)


def fork_daemon() -> bool:
    """Return False in the parent. In the child, return True once the parent has ended."""
    parent = os.getpid()
    if os.fork():
        return False
    # The end of a pipe would come too early: an exiting process may close that before it releases its file locks.
    while os.getppid() == parent:
        time.sleep(0.01)
    return True


def read_command() -> list[str]:
    """Read without a buffer, whose lock a forked child would inherit."""
    return os.read(0, 100).decode().split()


class Daemonized(BaseException):
    """Makes a daemon leave its parent's blocks and event loop."""


def start_daemon() -> None:
    """Fork a child that exits normally when its parent and its input have ended."""
    if fork_daemon():
        read_command()
        sys.exit(0)


def daemonize(ending_of_parent: str) -> None:
    if fork_daemon():
        raise Daemonized
    if ending_of_parent == "_exit":
        os._exit(0)


async def obey(owner: Titanic | Node, greeting: str | None) -> None:
    async with owner.opened():
        if greeting is not None:
            print(greeting, flush=True)
        while True:
            match await asyncio.to_thread(read_command):
                case ["store"]:
                    await owner.store()
                    print(await owner.count(), flush=True)
                case ["count"]:
                    print(await owner.count(), flush=True)
                case ["fork", ending]:
                    print(await exit_code_of_child(ending, owner), flush=True)
                case ["daemon"]:
                    start_daemon()
                    print("started", flush=True)
                case ["daemonize", ending]:
                    daemonize(ending)
                    return
                case _:
                    os.kill(os.getpid(), signal.SIGKILL)


def main(name: str, directory: str, broker: str) -> None:
    kind = {"titanic": Titanic, "async-titanic": AsyncTitanic}.get(name, Node)
    run = asyncio.run if name == "node-under-asyncio-run" else zmesh.run
    try:
        run(obey(kind(Path(directory), broker), None))
    except Daemonized:
        run(obey(kind(Path(directory), broker), "reopened"))


if __name__ == "__main__":
    main(*sys.argv[1:])
