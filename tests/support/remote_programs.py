"""Programs in processes of their own, which a test uses as if their objects were local.

    with Program() as program:
        network = program.zmesh.AgentNetworkManager()
        network.join_network()

Each call runs on the program's event loop, and is awaited there. Data and exceptions come back by value, and any other
result as a ``RemoteObject``. ``next(agent)`` stands for ``await anext(agent)``.
"""

from __future__ import annotations

import asyncio
import enum
import inspect
import operator
import pickle
import sys
import time
from collections.abc import Callable
from typing import Any, Self

import msgspec

import zmesh
from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S

DATA = (type(None), int, float, str, bytes, list, tuple, dict, enum.Enum, msgspec.Struct)


class Program:
    def __init__(self, inside: Callable[[list[str]], list[str]] = list) -> None:
        """``inside`` changes the command line, as ``Machine.inside`` does."""
        self._process = start(inside([sys.executable, "-m", __name__]))
        self.zmesh = RemoteObject(self, 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def kill(self) -> None:
        with self._process:
            self._process.kill()

    def apply(self, number: int, method: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        pickle.dump((number, method, arguments, options), self._process.stdin)
        self._process.stdin.flush()
        kind, result = pickle.load(self._process.stdout)  # noqa: S301  # The test has started that process.
        if kind == "error":
            raise result
        return RemoteObject(self, result) if kind == "object" else result


class RemoteObject:
    def __init__(self, program: Program, number: int) -> None:
        self._program = program
        self._number = number

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._program.apply(self._number, "get", (name,), {})

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self._program.apply(self._number, "call", arguments, options)

    def __next__(self) -> Any:
        return self._program.apply(self._number, "next", (), {})


def eventually(expected: object, look: Callable[..., object], *arguments: object) -> None:
    """Wait until ``look(*arguments)`` returns ``expected``."""
    deadline = time.monotonic() + PATIENCE_S
    while (seen := look(*arguments)) != expected:
        assert time.monotonic() < deadline, f"expected {expected!r}, but still saw {seen!r}"
        time.sleep(0.02)


async def serve() -> None:
    methods = {"get": getattr, "call": operator.call, "next": anext}
    objects: list[Any] = [zmesh]
    while True:
        number, method, arguments, options = await asyncio.to_thread(pickle.load, sys.stdin.buffer)
        try:
            result = methods[method](objects[number], *arguments, **options)
            if inspect.isawaitable(result):
                result = await asyncio.wait_for(result, PATIENCE_S)
        except Exception as error:  # noqa: BLE001  # The test raises it.
            answer = "error", error
        else:
            objects.append(result)
            is_data = isinstance(result, DATA) and not isinstance(result, zmesh.Receipt)
            answer = ("data", result) if is_data else ("object", len(objects) - 1)
        pickle.dump(answer, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    zmesh.run(serve())
