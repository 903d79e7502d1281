"""Lets a test that is written for the blocking client drive ``AsyncClient`` and ``AgentNetwork`` too."""

from __future__ import annotations

import asyncio
import inspect
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import msgspec

from tests.support.real_meshes import LOOPBACK, PATIENCE_S

EVERY_KIND = ["blocking", "async", "network", "blocking-own-node", "async-own-node"]
BEGINNING = """
import zmesh

mesh = zmesh.connect()
"""
REMOTE = """
def double(x: int) -> int: ...

call = mesh.remote(double)
"""


class Awaiting:
    """A proxy that uses its target on an event loop of another thread, and awaits whatever can be awaited.

    ``with``, ``for`` and ``close`` become their async forms. Handles are wrapped in turn, and values are not.
    """

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.target = target
        self._loop = loop

    def _run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        async def call() -> Any:
            result = function(*map(_unwrapped, args), **{name: _unwrapped(each) for name, each in kwargs.items()})
            return await result if inspect.isawaitable(result) and not hasattr(result, "__aenter__") else result

        future = asyncio.run_coroutine_threadsafe(call(), self._loop)
        try:
            result = future.result(PATIENCE_S)
        finally:
            is_stuck = future.cancel()
            assert not is_stuck, f"{function} did not return"
        return Awaiting(result, self._loop) if _is_handle(result) else result

    def __getattr__(self, name: str) -> Any:
        return self._run(getattr, self.target, "aclose" if name == "close" and hasattr(self.target, "aclose") else name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._run(self.target, *args, **kwargs)

    def __enter__(self) -> Any:
        return self._run(self.target.__aenter__)

    def __exit__(self, *error: object) -> Any:
        return self._run(self.target.__aexit__, *error)

    def __iter__(self) -> Any:
        return self._run(aiter, self.target)

    def __next__(self) -> Any:
        try:
            return self._run(anext, self.target)
        except StopAsyncIteration:
            raise StopIteration from None


def _unwrapped(value: object) -> object:
    return value.target if isinstance(value, Awaiting) else value


def _is_handle(value: object) -> bool:
    if inspect.isroutine(value) or hasattr(value, "__aiter__") or hasattr(value, "__aenter__"):
        return True
    is_data = (
        isinstance(value, msgspec.Struct | tuple | str | int | Exception) or type(value).__eq__ is not object.__eq__
    )
    return type(value).__module__.startswith("zmesh") and not is_data


async def double(x: int) -> int:
    return 2 * x


def output_of(worker, program: str, before: str = "", mdns: str = "no") -> list[str]:
    """Run a program that has the client ``mesh``, and the remote function ``call``."""
    worker.serve(double)
    return output_of_client(worker, REMOTE + textwrap.dedent(program), before, mdns)


def output_of_client(worker, program: str, before: str = "", mdns: str = "no") -> list[str]:
    """Run a program that has only the client ``mesh``."""
    worker.serve()
    variables = {"HOME": str(worker.home), "LISTEN": LOOPBACK, "MDNS": mdns, "PRESET": "patient"}
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", before + BEGINNING + textwrap.dedent(program)],
        env=os.environ | {f"ZMESH_{name}": value for name, value in variables.items()},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout.split()
