"""What holds for every pattern, in its blocking and its asyncio form. ``table.py`` has the patterns."""

from __future__ import annotations

import array
import asyncio
import inspect
import logging
import os
import pkgutil
import re
import signal
import socket
import tempfile
import traceback
import warnings
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, is_dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy
import pytest
import zmq
from msgspec import Struct

import zmesh.patterns
from tests.patterns import slow_link
from tests.patterns.peers import ROOT
from tests.patterns.table import (
    BUFFERS,
    CLIENT,
    CODEC,
    DEADLINES,
    HANDLER,
    IPC,
    PATIENCE_S,
    PATTERNS,
    REQUESTS,
    Pattern,
    Stage,
    staged,
)
from zmesh.errors import AddressInUse, HandlerFailed, Refused, RequestTimeout
from zmesh.patterns import Certificate, Json

Start = Callable[..., Any]  # ``staged`` for one form and directory
Property = Callable[[Pattern, Start, pytest.LogCaptureFixture], Awaitable[None]]

PROPERTIES: dict[Property, str] = {}  # with what a pattern needs to have it


def holds(needs: str = "") -> Callable[[Property], Property]:
    def register(check: Property) -> Property:
        PROPERTIES[check] = needs
        return check

    return register


def picture() -> Any:
    return numpy.random.default_rng(0).integers(0, 256, (720, 1280, 3), numpy.uint8)


@dataclass
class Order:
    item: str
    amounts: list[int]


# -- the properties ----------------------------------------------------------------------------------------------------


@holds()
async def every_class_is_in_the_table(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    module = getattr(zmesh.patterns, pattern.name)
    own = {name.removeprefix("Async") for name in zmesh.patterns.__all__ if _is_role(vars(module).get(name), module)}
    async with start() as stage:
        assert await (await pattern.start(stage))(b"hello") == [b"hello"]
    assert own
    assert own <= stage.used


@holds(HANDLER)
async def an_ordinary_close_logs_nothing(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start() as stage:
        assert await (await pattern.start(stage))(b"hello") == [b"hello"]
    assert not log.messages


def _is_role(cls: Any, module: ModuleType) -> bool:
    """Whether the module defines this class, and it is a client, a server or the like instead of data."""
    if cls is None or issubclass(cls, tuple | Struct | Exception) or is_dataclass(cls):
        return False
    # A pattern that is a package defines these classes in its module ``handles``.
    module = getattr(module, "handles", module)
    return re.search(rf"^class {cls.__name__}\b", inspect.getsource(module), re.MULTILINE) is not None


@holds(BUFFERS)
async def any_buffer_is_a_frame(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    numbers = numpy.arange(40_000, dtype="<f8").reshape(200, 200)
    buffers = [bytearray(b"abc"), memoryview(b"abcdef")[::2], array.array("i", [1, 2]), numbers.T, picture()]
    async with start() as stage:
        exchange = await pattern.start(stage)
        for buffer in buffers:
            (frame,) = await exchange(buffer)
            assert type(frame) is bytes
            assert frame == memoryview(buffer).tobytes()


@holds(CODEC)
async def json_takes_one_argument(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start(codec="json") as stage:
        exchange = await pattern.start(stage)
        for value in ({"name": "Zoë", "sizes": [1, 2.5, None]}, [], 0, ""):
            assert await exchange(value) == value


@holds(CODEC)
async def typed_values_take_one_argument(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start(codec=Json(Order)) as stage:
        assert await (await pattern.start(stage))(Order("tea", [1, 2])) == Order("tea", [1, 2])


@holds(CODEC)
async def a_picture_keeps_its_shape(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start(codec=numpy.ndarray) as stage:
        arrived = await (await pattern.start(stage))(picture())
    assert arrived.dtype == numpy.uint8
    assert numpy.array_equal(arrived, picture())


def fragile(request: list[bytes]) -> Any:
    if request == [b"raise"]:
        raise ValueError("planted")
    return {b"unsendable": "text", b"too large": bytes(16 * 1024 * 1024 + 1)}.get(request[0], request)


@holds(HANDLER)
async def a_failing_handler_fails_one_request(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    failures = {b"raise": "ValueError", b"unsendable": "UsageError", b"too large": "MessageTooLarge"}
    async with start(handle=fragile) as stage:
        exchange = await pattern.start(stage)
        for request, error_type in failures.items():
            with pytest.raises(Refused if pattern.name == "transfer" else HandlerFailed, match=error_type):
                await exchange(request)
            assert await exchange(b"good") == [b"good"]
    logged = [type(record.exc_info[1]).__name__ for record in log.records if record.exc_info]
    assert logged == list(failures.values())


@holds(HANDLER)
async def an_exception_can_end_serve(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    stage: Stage
    async with start(handle=fragile, raise_errors=True) as stage:
        asking = asyncio.ensure_future((await pattern.start(stage))(b"raise"))
        with pytest.raises(ValueError, match="planted"):
            await stage.serving[0]
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)


@holds(IPC)
async def an_ipc_address_is_not_taken_over(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        with socket.socket(socket.AF_UNIX) as crashed:
            crashed.bind(f"{directory}/server")
        async with start(endpoint=f"ipc://{directory}/server") as stage:
            exchange = await pattern.start(stage)
            with pytest.raises(AddressInUse, match="choose another path"):
                async with start(endpoint=stage.endpoint) as second:
                    await pattern.start(second)
            assert await exchange(b"first") == [b"first"]


def unusable_key() -> dict[int, int | bytes]:
    """Options with which a client fits no server of the table."""
    return {**Certificate.generate().client_options(Certificate.generate().public), zmq.LINGER: 0}


@holds(CLIENT)
async def a_wrong_key_is_logged(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    loop = asyncio.get_running_loop()
    logged = asyncio.Event()

    def notice(record: logging.LogRecord) -> bool:
        if "handshake failed" in record.getMessage():
            loop.call_soon_threadsafe(logged.set)
        return True

    with log.filtering(notice):
        async with start(client_settings={"options": unusable_key()}) as stage:
            await pattern.start(stage)
            await logged.wait()


@holds(REQUESTS)
async def a_timeout_names_the_failed_handshake(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start(client_settings={"options": unusable_key(), "timeout_s": 0.05}) as stage:
        exchange = await pattern.start(stage)
        said = ""
        while "handshake" not in said:  # on a busy machine, an attempt may end before its handshake begins
            with pytest.raises(RequestTimeout) as raised:
                await exchange(b"hello")
            said = str(raised.value)


@holds(REQUESTS)
async def a_client_reopens_after_a_fork(pattern: Pattern, start: Start, log: pytest.LogCaptureFixture) -> None:
    async with start() as stage:
        exchange = await pattern.start(stage)
        assert await exchange(b"hello") == [b"hello"]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns about threads
            child = os.fork()
        if not child:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(PATIENCE_S))
            try:
                stage.threads = ThreadPoolExecutor()
                os._exit(0 if stage.threads.submit(asyncio.run, exchange(b"hello")).result() == [b"hello"] else 1)
            finally:
                traceback.print_exc()
                os._exit(2)
        assert (await asyncio.wrap_future(stage.threads.submit(os.waitpid, child, 0)))[1] == 0
        assert await exchange(b"again") == [b"again"]


# -- the test ----------------------------------------------------------------------------------------------------------

CASES = [
    pytest.param(
        pattern,
        check,
        is_async,
        id=f"{pattern.name}-{check.__name__}-{'asyncio' if is_async else 'blocking'}",
    )
    for pattern in PATTERNS
    for check, needs in PROPERTIES.items()
    for is_async in (False, True)
    if needs not in pattern.lacks
]


@pytest.mark.parametrize(("pattern", "check", "is_async"), CASES)
def test_every_pattern_has_every_property(
    pattern: Pattern, check: Property, is_async: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    asyncio.run(check(pattern, lambda **settings: staged(is_async, tmp_path, **settings), caplog))


def test_every_pattern_is_in_the_table() -> None:
    modules = {module.name for module in pkgutil.iter_modules([str(ROOT / "patterns")])} - {"machine"}
    assert sorted(pattern.name for pattern in PATTERNS) == sorted(modules)


def test_every_pattern_with_deadlines_is_tested_on_a_slow_link() -> None:
    """That takes network namespaces: see ``test_slow_links.py``."""
    tested = {name.partition(":")[0] for name in slow_link.CASES}
    assert tested == {pattern.name for pattern in PATTERNS if DEADLINES not in pattern.lacks}
